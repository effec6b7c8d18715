// Tests clients that can't connect.

"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const net = require("node:net");
const { describe, test } = require("node:test");

const { Cache } = require("./index");
const { CLUSTER_CLIENTS, CLUSTER_URL, PLAIN_CLIENTS, URLS, noLoad, slowLoad } = require("./test-support");

const REFUSAL = /NOAUTH|WRONGPASS|NOPERM/;

/**
 * Waits until a node has accepted or refused the client. On a busy machine, a call could give up before that.
 * @param {any} redis
 */
function answered(redis) {
  return new Promise((resolve) => {
    redis.once("ready", resolve);
    for (const event of ["error", "node error"]) {
      redis.on(event, (error) => REFUSAL.test(error.message) && resolve());
    }
  });
}

describe("without a connection", { concurrency: true }, () => {
  for (const [name, open] of Object.entries(PLAIN_CLIENTS)) {
    test(`${name}: callers share a logged load, and invalidate and sync throw`, async () => {
      const server = net.createServer((socket) => socket.destroy()).listen(0, "127.0.0.1");
      await once(server.unref(), "listening");
      const [warnings, load] = [[], slowLoad()];
      const logger = { warn: (message) => warnings.push(message) };
      const cache = new Cache(open(`redis://127.0.0.1:${server.address().port}`), { logger });
      const results = Array.from({ length: 10 }, () => cache.getOrLoad("k", load));
      await load.started;
      load.resolve([1]);
      assert.deepEqual([await Promise.all(results), load.calls, warnings.length], [Array(10).fill([1]), 1, 1]);
      await Promise.all([assert.rejects(cache.invalidate({ keys: ["k"] })), assert.rejects(cache.sync())]);
    });

    test(`${name}: a refused token throws`, async () => {
      for (const password of ["", "wrong", "reader-0123456789abcdef0123456789abcdef"]) {
        const redis = open(`redis://:${password}@${URLS[0].split("@")[1]}`);
        const cache = new Cache(redis, { timeout: 60 });
        await answered(redis);
        for (let call = 0; call < 3; call++) await assert.rejects(cache.getOrLoad("k", noLoad), REFUSAL);
        await assert.rejects(cache.invalidate({ keys: ["k"] }), REFUSAL);
      }
    });
  }

  test("ioredis: a refused token throws during a long pause between connections", async () => {
    const redis = PLAIN_CLIENTS.ioredis(`redis://:wrong@${URLS[0].split("@")[1]}`, { retryStrategy: () => 60_000 });
    const cache = new Cache(redis);
    await answered(redis);
    await assert.rejects(cache.getOrLoad("k", noLoad), REFUSAL);
  });

  test("ioredis: a refused token keeps throwing if the application does not listen for errors", async (t) => {
    t.mock.method(console, "error", () => {});
    const redis = PLAIN_CLIENTS.ioredis(`redis://:wrong@${URLS[0].split("@")[1]}`, { retryStrategy: () => 60_000 });
    const cache = new Cache(redis.removeAllListeners("error"));
    // Only a queued command learns of the refusal, and its call may have given up by then.
    await Promise.allSettled([cache.getOrLoad("k", noLoad), redis.ping()]);
    await assert.rejects(cache.getOrLoad("k", noLoad), REFUSAL);
  });

  for (const [name, open] of Object.entries(CLUSTER_CLIENTS)) {
    test(`${name}: a refused token throws`, async () => {
      const redis = open(`redis://:wrong@${CLUSTER_URL.split("@")[1]}`);
      const cache = new Cache(redis);
      await (redis.connected ?? answered(redis));
      // ioredis 5.3 sometimes reports the reply to the command that follows AUTH.
      await assert.rejects(cache.getOrLoad("k", noLoad), /WRONGPASS|NOAUTH/);
    });
  }
});

test("an unknown client is refused", () => {
  for (const redis of [undefined, {}]) assert.throws(() => new Cache(redis), /ioredis .* node-redis/);
});
