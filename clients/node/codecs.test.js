// A value comes back equal, or the call throws.

"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { test } = require("node:test");
const { inspect } = require("node:util");
const vm = require("node:vm");

const { Cache, JsonCodec, PlainJsonCodec, RichCodec } = require("./index");
const { isFree, noLoad, observer } = require("./test-support");

class Decimal {
  #digits;

  /** @param {string} digits */
  constructor(digits) {
    this.#digits = digits;
  }

  toString() {
    return this.#digits;
  }
}

/**
 * @param {import("./index").Codec} codec
 * @param {unknown} value
 */
const roundTrip = (codec, value) => codec.decode(Buffer.from(codec.encode(value)));

const BEYOND_JSON = [
  { at: new Date(0), names: ["Date", 0] },
  Buffer.from([255, 0]),
  new Uint8Array([1]),
  2n ** 70n,
  new Map([
    [7, "number"],
    ["7", new Set([[1]])],
  ]),
  [NaN, -Infinity, undefined, -0],
  { gone: undefined },
  Object.assign(Object.create(null), { id: 1 }),
];

for (const value of BEYOND_JSON) {
  test(`the default throws for ${inspect(value, { breakLength: Infinity })}, and RichCodec carries it`, async () => {
    const [key, rich] = [randomUUID(), new Cache(observer, { codec: new RichCodec() })];
    await assert.rejects(
      new Cache(observer).getOrLoad(key, () => value),
      /RichCodec/,
    );
    assert.ok(await isFree(key));
    for (const load of [() => value, noLoad]) assert.deepEqual(await rich.getOrLoad(key, load), value);
  });
}

test("both codecs throw for what they would change", () => {
  const values = [
    new Decimal("1"),
    { toJSON: () => 1 },
    { [Symbol("hidden")]: 1 },
    Object.assign([1], { count: 1 }),
    Object.assign(Array(1), { count: 1 }),
    Object.assign(new Date(0), { zone: "UTC" }),
    new (class Rows extends Array {})(),
    Object(1),
  ];
  for (const codec of [new JsonCodec(), new RichCodec()]) {
    for (const value of values) assert.throws(() => codec.encode([value]), /can't carry/);
  }
});

test("JSON comes back equal, and RichCodec stores it as JSON", () => {
  const value = {
    ["__proto__"]: { id: 7 },
    names: ["Date", "é"],
    numbers: [1.5, -0, 2 ** 60, -(2 ** 60), 1e18, 2 ** 80],
    parent: null,
  };
  for (const codec of [new JsonCodec(), new RichCodec()]) {
    assert.deepEqual([roundTrip(codec, value), JSON.parse(codec.encode(value))], [value, value]);
  }
});

test("RichCodec carries the classes that it is given, and builds no others", () => {
  const codec = new RichCodec({ Decimal });
  const { price } = roundTrip(codec, { price: new Decimal("2.50") });
  assert.deepEqual([price instanceof Decimal, String(price)], [true, "2.50"]);
  assert.throws(() => new RichCodec().decode(Buffer.from(codec.encode(price))), /class Decimal/);
  assert.throws(() => codec.decode(Buffer.from('larder:node:["constructor"]')), /does not know/);
  class Opaque {}
  assert.throws(() => new RichCodec({ Opaque }).encode(new Opaque()), /can't read its text/);
});

test("a reader of JSON throws for a rich value", () => {
  const data = Buffer.from(new RichCodec().encode(new Date(0)));
  assert.throws(() => JSON.parse(data.toString()), SyntaxError);
  for (const codec of [new JsonCodec(), new PlainJsonCodec()]) assert.throws(() => codec.decode(data), /RichCodec/);
});

test("an integer from another language is not rounded", () => {
  for (const codec of [new JsonCodec(), new RichCodec()]) {
    // The second is how JavaScript prints the third, so neither would both compare and print as it was stored.
    for (const id of [2n ** 53n + 1n, 1152921504606847000n, 2n ** 60n, -1152921504606847000n, 10n ** 400n]) {
      assert.throws(() => codec.decode(Buffer.from(`{"id":${id}}`)), /round the integer in "id"/);
    }
    for (const id of [2n ** 53n, 10n ** 18n]) assert.equal(BigInt(codec.decode(Buffer.from(String(id)))), id);
  }
});

test("plain JSON converts silently", () => {
  const value = { at: new Date(0), gone: undefined };
  assert.deepEqual(roundTrip(new PlainJsonCodec(), value), { at: "1970-01-01T00:00:00.000Z" });
});

test("plain JSON throws for what would become null or an empty object", () => {
  for (const f of [NaN, Infinity, new Map(), [undefined], () => {}]) {
    assert.throws(() => new PlainJsonCodec().encode({ f }), /can't carry .*: convert it, or pass a codec$/);
  }
});

test("values from another realm are carried, as under Jest", () => {
  const json = vm.runInNewContext("({ a: [1, { b: null }] })");
  for (const codec of [new JsonCodec(), new RichCodec()]) assert.equal(codec.encode(json), '{"a":[1,{"b":null}]}');
  const rich = "({ at: [new Date(0)], map: new Map([[1, new Set([{}])]]), bytes: new Uint8Array([1]) })";
  assert.deepEqual(roundTrip(new RichCodec(), vm.runInNewContext(rich)), vm.runInThisContext(rich));
});

test("values from another realm are not changed either", () => {
  const sources = [
    "new (class Map {})()",
    "new (class Rows extends Array {})()",
    "Object.create({ constructor: Object })",
    "Object.assign(new Date(0), { zone: 1 })",
    "Object.assign(new Set(), { count: 1 })",
    "Object(1)",
  ];
  for (const source of sources) assert.throws(() => new RichCodec().encode(vm.runInNewContext(source)), /can't carry/);
});

test("an error recommends RichCodec only if that carries the value", () => {
  class User {}
  assert.throws(() => new JsonCodec().encode({ at: new Date(0) }), /the Date in "at".*new RichCodec\(\)/);
  for (const codec of [new JsonCodec(), new RichCodec()]) {
    assert.throws(
      () => codec.encode({ at: new Date(0), owners: [new User()] }),
      ({ message }) => /the User in "owners": convert it to a plain/.test(message) && !message.includes("RichCodec()"),
    );
  }
});
