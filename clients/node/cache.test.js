// Runs against three nodes, whose addresses `cargo xtask clients` sets. A second Cache stands for another process.

"use strict";

const assert = require("node:assert/strict");
const { randomUUID } = require("node:crypto");
const { once } = require("node:events");
const net = require("node:net");
const { after, test } = require("node:test");
const v8 = require("node:v8");

const { Cluster, Redis } = require("ioredis");

const { Cache } = require("./index");

const URLS = process.env.LARDER_URLS.split(" ");
const CLUSTER_URL = new URL(process.env.LARDER_CLUSTER_URL);

/** @type {(Redis | Cluster)[]} */
const clients = [];
after(() => clients.forEach((client) => client.disconnect()));

/**
 * @param {string} url
 * @param {import("ioredis").RedisOptions} [options]
 */
function connect(url, options = {}) {
  const redis = new Redis(url, options).on("error", () => {});
  clients.push(redis);
  return redis;
}

/** @param {number} node */
const cacheAt = (node, options = {}) => new Cache(connect(URLS[node]), options);

const noLoad = () => assert.fail("the key should be cached");

/** A load that ends when the test says so. */
function slowLoad() {
  const load = () => {
    load.calls += 1;
    load.start();
    return new Promise((resolve, reject) => Object.assign(load, { resolve, reject }));
  };
  load.calls = 0;
  load.started = new Promise((resolve) => (load.start = resolve));
  return load;
}

test("callers of three nodes cause one load, and their connections stay free", async () => {
  const [key, load, connections] = [randomUUID(), slowLoad(), URLS.map((url) => connect(url))];
  const caches = connections.map((redis) => new Cache(redis, { timeout: 60 }));
  const results = Array.from({ length: 99 }, (_, caller) => caches[caller % 3].getOrLoad(key, load));
  await load.started;
  await Promise.all(connections.map((redis) => redis.ping()));
  load.resolve({ id: 1 });
  assert.deepEqual(await Promise.all(results), Array(99).fill({ id: 1 }));
  assert.equal(load.calls, 1);
});

for (const by of ["keys", "tags"]) {
  for (const old of ["old", null]) {
    test(`a caller after an invalidation of ${by} gets no earlier load of ${old}`, async () => {
      const [key, load, cache] = [randomUUID(), slowLoad(), cacheAt(0)];
      const early = cache.getOrLoad(key, load, { tags: [key] });
      await load.started;
      await cacheAt(1).invalidate({ [by]: [key] });
      const late = cache.getOrLoad(key, () => "new");
      load.resolve(old);
      assert.deepEqual([await early, await late, await cacheAt(2).getOrLoad(key, noLoad)], [old, "new", "new"]);
    });
  }
}

test("a failure is shared in its process, and another one loads", async () => {
  const [key, load, cache, error] = [randomUUID(), slowLoad(), cacheAt(0, { timeout: 60 }), new Error("down")];
  const local = Promise.allSettled(Array.from({ length: 10 }, () => cache.getOrLoad(key, load)));
  await load.started;
  const remote = cacheAt(1).getOrLoad(key, () => "next");
  load.reject(error);
  assert.deepEqual(await local, Array(10).fill({ status: "rejected", reason: error }));
  assert.deepEqual([await remote, await cache.getOrLoad(key, noLoad), load.calls], ["next", "next", 1]);
});

test("a hung load is replaced after its timeout", async () => {
  const [key, load, redis] = [randomUUID(), slowLoad(), connect(URLS[0])];
  await redis.ping();
  const cache = new Cache(redis);
  const hung = cache.getOrLoad(key, load, { timeout: 0.2 });
  await load.started;
  assert.equal(await cache.getOrLoad(key, () => "next"), "next");
  load.resolve("late");
  assert.deepEqual([await hung, await cache.getOrLoad(key, noLoad)], ["late", "next"]);
});

test("an unreachable cluster shares a logged load, and invalidate throws", async () => {
  const server = net.createServer((socket) => socket.destroy()).listen(0, "127.0.0.1");
  await once(server.unref(), "listening");
  const [warnings, load] = [[], slowLoad()];
  const logger = { warn: (message) => warnings.push(message) };
  const cache = new Cache(connect(`redis://127.0.0.1:${server.address().port}`), { logger });
  const results = Array.from({ length: 10 }, () => cache.getOrLoad("k", load));
  await load.started;
  load.resolve([1]);
  assert.deepEqual([await Promise.all(results), load.calls, warnings.length], [Array(10).fill([1]), 1, 1]);
  await assert.rejects(cache.invalidate({ keys: ["k"] }));
});

test("a miss returns what a hit does, under the client's key prefix", async () => {
  const options = { keyPrefix: "app:", enableAutoPipelining: true, stringNumbers: true };
  const [key, cache, plain] = [randomUUID(), new Cache(connect(URLS[0], options)), connect(URLS[1])];
  for (const load of [() => ({ at: new Date(0), gone: undefined }), noLoad]) {
    assert.deepEqual(await cache.getOrLoad(key, load, { ttl: 70 }), { at: "1970-01-01T00:00:00.000Z" });
  }
  const ttl = await plain.ttl(`app:${key}`);
  assert.ok(ttl > 0 && ttl <= 70);
  await cache.invalidate({ keys: [key] });
  assert.equal(await plain.get(`app:${key}`), null);
});

test("not found and empty values are cached until their tag is invalidated", async () => {
  const cache = cacheAt(0);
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
  const [cache, plain] = [cacheAt(0, { timeout: 60 }), connect(URLS[1])];
  const values = [NaN, 1n, new Map(), { set: new Set() }, [undefined], () => {}];
  const options = [{ tags: "team" }, { tags: [""] }, { ttl: 0 }, { timeout: 61 }];
  for (const [value, option] of [...values.map((value) => [value, {}]), ...options.map((option) => [1, option])]) {
    const key = randomUUID();
    await assert.rejects(cache.getOrLoad(key, () => value, option));
    assert.equal((await plain.call("LARDER.FETCH", key, 1))[0], "ticket");
  }
});

test("a codec is used, and a value that is too large is only returned", async () => {
  const [key, warnings, codec] = [randomUUID(), [], { encode: v8.serialize, decode: v8.deserialize }];
  const cache = cacheAt(0, { codec, logger: { warn: (message) => warnings.push(message) } });
  assert.equal((await cache.getOrLoad(key, () => Buffer.alloc(2 << 20))).length, 2 << 20);
  assert.match(warnings[0], /too-large/);
  for (const load of [() => new Set([1n]), noLoad]) assert.deepEqual(await cache.getOrLoad(key, load), new Set([1n]));
});

test("a refused token throws", async () => {
  for (const password of ["", "wrong", "reader-0123456789abcdef0123456789abcdef"]) {
    const cache = new Cache(connect(`redis://:${password}@${URLS[0].split("@")[1]}`));
    for (let call = 0; call < 3; call++) await assert.rejects(cache.getOrLoad("k", noLoad), /NOAUTH|WRONGPASS|NOPERM/);
    await assert.rejects(cache.invalidate({ keys: ["k"] }), /NOAUTH|WRONGPASS|NOPERM/);
  }
});

test("a cluster client fills and invalidates many keys", async () => {
  const { hostname: host, port, password } = CLUSTER_URL;
  clients.push(new Cluster([{ host, port }], { redisOptions: { password } }));
  const [cache, keys] = [new Cache(clients.at(-1)), Array.from({ length: 2500 }, () => randomUUID())];
  for (const value of ["old", "new"]) {
    for (const load of [() => value, noLoad]) {
      assert.deepEqual(new Set(await Promise.all(keys.map((key) => cache.getOrLoad(key, load)))), new Set([value]));
    }
    await cache.invalidate({ keys });
  }
});

test("a refused token throws through a cluster client", async () => {
  const { hostname: host, port } = CLUSTER_URL;
  clients.push(new Cluster([{ host, port }], { redisOptions: { password: "wrong" } }).on("error", () => {}));
  await assert.rejects(new Cache(clients.at(-1)).getOrLoad("k", noLoad), /WRONGPASS/);
});
