// Converts values to bytes and back. Decoding builds only the types listed here, so it runs no foreign code.

"use strict";

const { types } = require("node:util");

/** @import { TextClass } from "./index" */

/**
 * A type that is stored as the array of its name and its parts.
 * @typedef {{ prototype: unknown, toParts(value: any): Iterable<unknown>, fromParts(parts: any[]): unknown }} Kind
 */

/** No JSON text starts like this, so a reader that expects JSON fails instead of returning a wrong value. */
const RICH_MARK = "larder:";
const RICH_PREFIX = `${RICH_MARK}node:`;

/** Stands for the prototype of `undefined`. */
const NO_VALUE = Symbol("undefined");

/** Each realm, such as the sandbox of a Jest test, has its own copy of these classes. They print the same. */
const BUILT_IN_PROTOTYPES = new Map(
  Object.entries({ Object, Array, Set, Map, Date, Uint8Array }).map(([name, type]) => [
    `function ${name}() { [native code] }`,
    type.prototype,
  ]),
);

/** @type {Record<string, Kind>} */
const KINDS = {
  undefined: { prototype: NO_VALUE, toParts: () => [], fromParts: () => undefined },
  Array: { prototype: Array.prototype, toParts: (items) => items, fromParts: (items) => items },
  Set: { prototype: Set.prototype, toParts: (items) => items, fromParts: (items) => new Set(items) },
  Map: { prototype: Map.prototype, toParts: (pairs) => pairs, fromParts: (pairs) => new Map(pairs) },
  Number: { prototype: Number.prototype, toParts: (value) => [String(value)], fromParts: ([text]) => Number(text) },
  BigInt: { prototype: BigInt.prototype, toParts: (value) => [String(value)], fromParts: ([text]) => BigInt(text) },
  Date: { prototype: Date.prototype, toParts: (date) => [date.getTime()], fromParts: ([ms]) => new Date(ms) },
  Buffer: {
    prototype: Buffer.prototype,
    toParts: (bytes) => [bytes.toString("base64")],
    fromParts: ([text]) => Buffer.from(text, "base64"),
  },
  Uint8Array: {
    prototype: Uint8Array.prototype,
    toParts: (bytes) => [bytes.toBase64()],
    fromParts: ([text]) => Uint8Array.fromBase64(text),
  },
  // Such as a row from node:sqlite.
  "object without a prototype": {
    prototype: null,
    toParts: (fields) => [{ ...fields }],
    fromParts: ([fields]) => Object.setPrototypeOf(fields, null),
  },
};

class PlainJsonCodec {
  /** @param {unknown} value */
  encode(value) {
    return JSON.stringify(value, rejectDropped);
  }

  /** @param {Buffer} data */
  decode(data) {
    return JSON.parse(jsonText(data));
  }
}

class JsonCodec {
  /** @param {unknown} value */
  encode(value) {
    const misfit = findMisfit(value, "value");
    if (!misfit) return toJson(value);
    // If RichCodec would not help either, this throws with other advice.
    new RichCodec().encode(value);
    const advice = "pass { codec: new RichCodec() }, which carries dates, BigInts, maps, sets and bytes";
    throw new TypeError(`JSON can't carry ${misfit}: convert it, or ${advice}`);
  }

  /** @param {Buffer} data */
  decode(data) {
    return fromJson(jsonText(data));
  }
}

class RichCodec {
  #kinds;
  #names;

  /** @param {Record<string, TextClass>} [classes] */
  constructor(classes = {}) {
    const added = Object.entries(classes).map(
      ([name, type]) => /** @type {const} */ ([`class ${name}`, textKind(type)]),
    );
    this.#kinds = new Map([...Object.entries(KINDS), ...added]);
    this.#names = new Map(this.#kinds.entries().map(([name, kind]) => [kind.prototype, name]));
  }

  /** @param {unknown} value */
  encode(value) {
    return findMisfit(value, "value") ? RICH_PREFIX + toJson(this.#pack(value, "value")) : toJson(value);
  }

  /** @param {Buffer} data */
  decode(data) {
    if (data.toString("latin1", 0, RICH_PREFIX.length) !== RICH_PREFIX) return fromJson(jsonText(data));
    return this.#unpack(JSON.parse(data.toString("utf8", RICH_PREFIX.length)));
  }

  /**
   * @param {unknown} value
   * @param {string} place
   * @returns {unknown}
   */
  #pack(value, place) {
    if (isJsonScalar(value)) return value;
    if (isPlainObject(value)) return mapFields(value, (field, name) => this.#pack(field, name));
    const name = this.#names.get(value === undefined ? NO_VALUE : prototypeOf(value));
    const kind = name && this.#kinds.get(name);
    if (kind && (name?.startsWith("class ") || !hasExtras(value))) {
      return [name, ...Array.from(kind.toParts(value), (part) => this.#pack(part, place))];
    }
    throw new TypeError(
      `the codec can't carry ${describe(value)} in ${JSON.stringify(place)}: convert it to a plain object, ` +
        "as a model's toJSON() does. If its text is all of its state, you can name its class instead, " +
        "as in { codec: new RichCodec({ Decimal }) }",
    );
  }

  /**
   * @param {unknown} packed
   * @returns {unknown}
   */
  #unpack(packed) {
    if (packed === null || typeof packed !== "object") return packed;
    if (!Array.isArray(packed)) return mapFields(packed, (field) => this.#unpack(field));
    const kind = this.#kinds.get(packed[0]);
    if (!kind) throw new TypeError(`this value contains a ${packed[0]}, which this RichCodec does not know`);
    return kind.fromParts(packed.slice(1).map((part) => this.#unpack(part)));
  }
}

/**
 * @param {TextClass} type
 * @returns {Kind}
 */
function textKind(type) {
  return {
    prototype: type.prototype,
    toParts(value) {
      const text = String(value);
      if (value.toString !== Object.prototype.toString && String(new type(text)) === text) return [text];
      throw new TypeError(`RichCodec can't carry ${describe(value)}, because its constructor can't read its text`);
    },
    fromParts: ([text]) => new type(text),
  };
}

/**
 * Describes the first part of `value` that would not come back equal from JSON.
 * @param {unknown} value
 * @param {string} place
 * @returns {string | undefined}
 */
function findMisfit(value, place) {
  if (isJsonScalar(value)) return undefined;
  const isArray = Array.isArray(value) && prototypeOf(value) === Array.prototype && !hasExtras(value);
  if (!isArray && !isPlainObject(value)) return `${describe(value)} in ${JSON.stringify(place)}`;
  for (const [name, field] of Object.entries(value)) {
    const misfit = findMisfit(field, isArray ? place : name);
    if (misfit) return misfit;
  }
  return undefined;
}

/** @param {unknown} value */
function isJsonScalar(value) {
  return value === null || typeof value === "string" || typeof value === "boolean" || Number.isFinite(value);
}

/**
 * @param {unknown} value
 * @returns {value is object}
 */
function isPlainObject(value) {
  return typeof value === "object" && value !== null && prototypeOf(value) === Object.prototype && !hasExtras(value);
}

/**
 * Returns the prototype of `value`, or this realm's copy of it if it belongs to a built-in class.
 * @param {unknown} value
 * @returns {unknown}
 */
function prototypeOf(value) {
  const prototype = Object.getPrototypeOf(value);
  if (prototype === Object.prototype || prototype === Array.prototype) return prototype;
  const type = prototype?.constructor;
  if (typeof type !== "function" || type.prototype !== prototype) return prototype;
  return BUILT_IN_PROTOTYPES.get(Function.prototype.toString.call(type)) ?? prototype;
}

/**
 * Returns whether `value` has state beside its contents, such as a property of an array, or is a boxed primitive.
 * @param {unknown} value
 */
function hasExtras(value) {
  if (typeof value !== "object" || value === null) return false;
  const symbols = Object.getOwnPropertySymbols(value);
  if (symbols.some((symbol) => Object.prototype.propertyIsEnumerable.call(value, symbol))) return true;
  if (Array.isArray(value)) {
    // Indexes come before other names, so the last name tells whether a hole and a property cancel out.
    const names = Object.keys(value);
    return names.length !== value.length || (names.length > 0 && names.at(-1) !== String(value.length - 1));
  }
  if (types.isDate(value) || types.isMap(value) || types.isSet(value)) return Object.keys(value).length > 0;
  return types.isBoxedPrimitive(value);
}

/** @param {unknown} value */
function describe(value) {
  if (value === undefined || typeof value === "number") return String(value);
  const prototype = Object.getPrototypeOf(value);
  if (prototype === null) return "an object without a prototype";
  return `the ${prototype.constructor?.name || "object"}${hasExtras(value) ? " with holes or extra properties" : ""}`;
}

/**
 * @param {object} fields
 * @param {(field: unknown, name: string) => unknown} convert
 */
function mapFields(fields, convert) {
  return Object.fromEntries(Object.entries(fields).map(([name, field]) => [name, convert(field, name)]));
}

/** @param {unknown} value */
function toJson(value) {
  return JSON.stringify(value, (_, field) => {
    if (Object.is(field, -0)) return JSON.rawJSON("-0.0");
    // Without an exponent, other languages would read the printed digits as a different integer.
    return Number.isInteger(field) && !printsExactly(field) ? JSON.rawJSON(field.toExponential()) : field;
  });
}

/**
 * Above 2 ** 53, the digits that JavaScript prints may be rounded: 1152921504606847000 for 1152921504606846976.
 * @param {number} integer
 */
function printsExactly(integer) {
  return Number.isSafeInteger(integer) || String(integer) === String(BigInt(integer));
}

/**
 * Throws for an integer from another language that a number would round. Only long runs of digits need that check.
 * @param {string} text
 */
function fromJson(text) {
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (name, value, /** @type {{ source?: string }} */ { source = "" } = {}) => {
    if (!/^-?\d{16,}$/.test(source) || (String(value) === source && printsExactly(value))) return value;
    throw new RangeError(`JavaScript would round the integer in ${JSON.stringify(name)}: store it as a string`);
  });
}

/** @param {Buffer} data */
function jsonText(data) {
  const text = data.toString();
  if (!text.startsWith(RICH_MARK)) return text;
  throw new TypeError("a RichCodec has stored this value, and only the RichCodec of the same language can read it");
}

/**
 * Throws for the values that `JSON.stringify` would turn into `null` or `{}`, or drop. An undefined property may go.
 * @this {unknown}
 * @param {string} name
 * @param {unknown} value
 */
function rejectDropped(name, value) {
  const type = Object.prototype.toString.call(value).slice("[object ".length, -1);
  const isCarried =
    ["Object", "Array", "String", "Boolean", "Null"].includes(type) ||
    Number.isFinite(value) ||
    (value === undefined && !Array.isArray(this));
  if (isCarried) return value;
  const place = name ? ` in ${JSON.stringify(name)}` : "";
  throw new TypeError(`JSON can't carry the ${type}${place}: convert it, or pass a codec`);
}

module.exports = { JsonCodec, PlainJsonCodec, RichCodec };
