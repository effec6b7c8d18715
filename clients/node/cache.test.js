// Tests `Cache` with each kind of client. A second Cache stands for another process.

"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { describe, test } = require("node:test");
const v8 = require("node:v8");

const { Cache } = require("./index");
const { CLIENTS, isFree, noLoad, observer, slowLoad } = require("./test-support");
const { Tickets } = require("./tickets");

for (const [name, connect] of CLIENTS) describe(name, { timeout: 120_000 }, () => defineTests(connect));

/** @param {(node: number, options?: object) => Promise<any>} connect */
function defineTests(connect) {
  const cacheAt = async (/** @type {number} */ node, options = {}) => new Cache(await connect(node), options);

  test("callers of three nodes cause one load, and their connections stay free", async () => {
    const [key, load, connections] = [
      randomUUID(),
      slowLoad(),
      await Promise.all([0, 1, 2].map((node) => connect(node))),
    ];
    const caches = connections.map((redis) => new Cache(redis, { timeout: 60 }));
    const results = Array.from({ length: 99 }, (_, caller) => caches[caller % 3].getOrLoad(key, load));
    await load.started;
    await Promise.all(connections.map((redis) => redis.get(key)));
    load.resolve({ id: 1 });
    assert.deepEqual(await Promise.all(results), Array(99).fill({ id: 1 }));
    assert.equal(load.calls, 1);
  });

  for (const by of ["keys", "tags"]) {
    for (const old of ["old", null]) {
      test(`a caller after an invalidation of ${by} gets no earlier load of ${old}`, async () => {
        const [key, load, cache] = [randomUUID(), slowLoad(), await cacheAt(0)];
        const early = cache.getOrLoad(key, load, { tags: [key] });
        await load.started;
        await (await cacheAt(1)).invalidate({ [by]: [key] });
        const late = cache.getOrLoad(key, () => "new");
        load.resolve(old);
        assert.deepEqual(
          [await early, await late, await (await cacheAt(2)).getOrLoad(key, noLoad)],
          [old, "new", "new"],
        );
      });
    }
  }

  test("a failure is shared in its process, and another one loads", async () => {
    const [key, load, cache, error] = [randomUUID(), slowLoad(), await cacheAt(0, { timeout: 60 }), new Error("down")];
    const local = Promise.allSettled(Array.from({ length: 10 }, () => cache.getOrLoad(key, load)));
    await load.started;
    const remote = (await cacheAt(1)).getOrLoad(key, () => "next");
    load.reject(error);
    assert.deepEqual(await local, Array(10).fill({ status: "rejected", reason: error }));
    assert.deepEqual([await remote, await cache.getOrLoad(key, noLoad), load.calls], ["next", "next", 1]);
  });

  test("a hung load is replaced after its timeout", async () => {
    const [key, load, cache] = [randomUUID(), slowLoad(), await cacheAt(0)];
    const hung = cache.getOrLoad(key, load, { timeout: 0.2 });
    await load.started;
    assert.equal(await cache.getOrLoad(key, () => "next"), "next");
    load.resolve("late");
    assert.deepEqual([await hung, await cache.getOrLoad(key, noLoad)], ["late", "next"]);
  });

  test("not found and empty values are cached until their tag is invalidated", async () => {
    const cache = await cacheAt(0);
    for (const value of [null, undefined, false, 0, ""]) {
      const key = randomUUID();
      for (const load of [() => value, noLoad]) {
        assert.equal(await cache.getOrLoad(key, load, { tags: [key] }), value ?? null);
      }
      await cache.invalidate({ tags: [key] });
      assert.equal(await cache.getOrLoad(key, () => "new"), "new");
    }
  });

  test("a mistake throws, and frees the key", async () => {
    const cache = await cacheAt(0, { timeout: 60 });
    const values = [NaN, 1n, new Map(), { set: new Set() }, [undefined], () => {}];
    const options = [{ tags: "team" }, { tags: [""] }, { tags: [Object.create(null)] }, { ttl: 0 }, { timeout: 61 }];
    for (const [value, option] of [...values.map((value) => [value, {}]), ...options.map((option) => [1, option])]) {
      const key = randomUUID();
      await assert.rejects(cache.getOrLoad(key, () => value, option));
      assert.ok(await isFree(key));
    }
  });

  test("a codec is used, and a value that is too large is only returned", async () => {
    const [key, warnings, codec] = [randomUUID(), [], { encode: v8.serialize, decode: v8.deserialize }];
    const cache = await cacheAt(0, { codec, logger: { warn: (message) => warnings.push(message) } });
    assert.equal((await cache.getOrLoad(key, () => Buffer.alloc(2 << 20))).length, 2 << 20);
    assert.match(warnings[0], /too-large/);
    for (const load of [() => new Set([1n]), noLoad]) assert.deepEqual(await cache.getOrLoad(key, load), new Set([1n]));
  });

  test("many keys are filled and invalidated", async () => {
    const [cache, keys] = [await cacheAt(0, { timeout: 60 }), Array.from({ length: 1100 }, () => randomUUID())];
    for (const value of ["old", "new"]) {
      for (const load of [() => value, noLoad]) {
        assert.deepEqual(new Set(await Promise.all(keys.map((key) => cache.getOrLoad(key, load)))), new Set([value]));
      }
      await cache.invalidate({ keys });
      await cache.sync();
    }
  });

  test("a key gets the prefix that the client gives its own commands", async () => {
    const [key, redis] = [randomUUID(), await connect(0, { keyPrefix: "app:", stringNumbers: true })];
    const cache = new Cache(redis);
    for (const load of [() => ["é"], noLoad]) assert.deepEqual(await cache.getOrLoad(key, load, { ttl: 70 }), ["é"]);
    const ttl = Number(await redis.ttl(key));
    assert.ok(ttl > 0 && ttl <= 70);
    await cache.invalidate({ keys: [key] });
    assert.equal(await redis.get(key), null);
  });

  test("an abort during a load frees the key, and the other callers don't get its error", async () => {
    const [key, load, cache] = [randomUUID(), slowLoad(), await cacheAt(0, { timeout: 60 })];
    const [leader, waiter] = [new AbortController(), new AbortController()];
    const aborted = [leader, waiter].map(({ signal }) => cache.getOrLoad(key, load, { signal }));
    const patient = cache.getOrLoad(key, () => "next", { timeout: 10 });
    await load.started;
    waiter.abort("waiter has gone");
    await assert.rejects(aborted[1], (reason) => reason === "waiter has gone");
    leader.abort("leader has gone");
    load.reject(leader.signal.reason);
    await assert.rejects(aborted[0], (reason) => reason === "leader has gone");
    assert.deepEqual([await patient, await observer.get(key)], ["next", '"next"']);
  });

  test("an abort before the reply gives the ticket back", async () => {
    const [key, cache, controller] = [randomUUID(), await cacheAt(0, { timeout: 60 }), new AbortController()];
    const aborted = cache.getOrLoad(key, noLoad, { signal: controller.signal });
    controller.abort();
    await assert.rejects(aborted, { name: "AbortError" });
    assert.equal(await cache.getOrLoad(key, () => "next", { timeout: 10 }), "next");
    assert.equal(await observer.get(key), '"next"');
  });

  test("closing frees the keys, finishes invalidations, and leaves the client as it was", async () => {
    const [loading, asking, stale] = [randomUUID(), randomUUID(), randomUUID()];
    const [load, redis] = [slowLoad(), await connect(0)];
    const listeners = () => redis.eventNames().map((event) => [event, redis.listenerCount(event)]);
    const before = listeners();
    const cache = new Cache(redis, { timeout: 60 });
    await cache.getOrLoad(stale, () => "old");
    const running = cache.getOrLoad(loading, load);
    await load.started;
    const ends = [assert.rejects(cache.getOrLoad(asking, noLoad), /closed/), cache.invalidate({ keys: [stale] })];
    await cache[Symbol.asyncDispose]();
    assert.deepEqual(await Promise.all([loading, asking, stale].map(isFree)), [true, true, true]);
    load.resolve("late");
    assert.deepEqual([await running, await redis.get(loading), listeners()], ["late", null, before]);
    await Promise.all([...ends, assert.rejects(cache.invalidate({ keys: [stale] }), /closed/), cache.close()]);
  });

  /**
   * Runs `load` in a caller that has waited for another process, whose load has failed.
   * @param {string} key
   * @param {(cache: Cache) => unknown} load
   */
  async function loadAsWaiter(key, load) {
    const [first, cache] = [slowLoad(), await cacheAt(1, { timeout: 60 })];
    const failed = assert.rejects((await cacheAt(0, { timeout: 60 })).getOrLoad(key, first), /down/);
    await first.started;
    const result = cache.getOrLoad(key, () => load(cache));
    await cache.getOrLoad(key + ":later", () => 1);
    first.reject(new Error("down"));
    await failed;
    return result;
  }

  test("a stored result leaves no retry ticket", async () => {
    for (const value of [null, "found"]) {
      const key = randomUUID();
      assert.equal(await loadAsWaiter(key, () => value), value);
      assert.ok(await isFree(`${key}:larder-retry`));
    }
  });

  test("the retry ticket of a refused result does not last for the timeout", { timeout: 30_000 }, async (t) => {
    const key = randomUUID();
    assert.equal(await loadAsWaiter(key, (cache) => cache.invalidate({ keys: [key] })), null);
    while (!(await isFree(`${key}:larder-retry`))) t.signal.throwIfAborted();
  });

  test("a waiter returns its value if the cache is closed during its load", async () => {
    const key = randomUUID();
    assert.equal(await loadAsWaiter(key, (cache) => cache.close().then(() => "late")), "late");
    assert.ok(await isFree(`${key}:larder-retry`));
  });

  test("waiters don't load a missing key in turn while unrelated tags change", async (t) => {
    // On a busy machine, the waiters may need more than a second.
    const { replace } = Tickets.prototype;
    t.mock.method(Tickets.prototype, "replace", function (ticket, _, signal) {
      return replace.call(this, ticket, 60_000, signal);
    });
    const [key, first, together] = [randomUUID(), slowLoad(), Promise.withResolvers()];
    const options = { timeout: 60, logger: { warn() {} } };
    const caches = await Promise.all(Array.from({ length: 6 }, (_, caller) => cacheAt(caller % 3, options)));
    let turns = 0;
    const load = async () => {
      const turn = ++turns;
      if (turn === caches.length) together.resolve();
      await (turn === 1 ? first() : turn > 2 && together.promise);
      await caches[0].invalidate({ tags: ["unrelated"] });
    };
    const results = caches.map((cache) => cache.getOrLoad(key, load));
    await first.started;
    // By the end of a later call, each cache has been told to wait.
    await Promise.all(caches.map((cache) => cache.getOrLoad(randomUUID(), () => 1)));
    first.resolve();
    assert.deepEqual(await Promise.all(results), Array(6).fill(null));
  });
}
