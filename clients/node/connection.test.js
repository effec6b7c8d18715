// Tests clients that can't connect.

"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const net = require("node:net");
const { describe, test } = require("node:test");

const { Cache } = require("./index");
const { CLUSTER_CLIENTS, CLUSTER_URL, PLAIN_CLIENTS, URLS, noLoad, slowLoad } = require("./test-support");

describe("without a connection", { concurrency: true }, () => {
  for (const [name, open] of Object.entries(PLAIN_CLIENTS)) {
    test(`${name}: callers share a logged load, and invalidate throws`, async () => {
      const server = net.createServer((socket) => socket.destroy()).listen(0, "127.0.0.1");
      await once(server.unref(), "listening");
      const [warnings, load] = [[], slowLoad()];
      const logger = { warn: (message) => warnings.push(message) };
      const cache = new Cache(open(`redis://127.0.0.1:${server.address().port}`), { logger });
      const results = Array.from({ length: 10 }, () => cache.getOrLoad("k", load));
      await load.started;
      load.resolve([1]);
      assert.deepEqual([await Promise.all(results), load.calls, warnings.length], [Array(10).fill([1]), 1, 1]);
      await assert.rejects(cache.invalidate({ keys: ["k"] }));
    });

    test(`${name}: a refused token throws`, async () => {
      for (const password of ["", "wrong", "reader-0123456789abcdef0123456789abcdef"]) {
        const cache = new Cache(open(`redis://:${password}@${URLS[0].split("@")[1]}`));
        for (let call = 0; call < 3; call++)
          await assert.rejects(cache.getOrLoad("k", noLoad), /NOAUTH|WRONGPASS|NOPERM/);
        await assert.rejects(cache.invalidate({ keys: ["k"] }), /NOAUTH|WRONGPASS|NOPERM/);
      }
    });
  }

  for (const [name, open] of Object.entries(CLUSTER_CLIENTS)) {
    test(`${name}: a refused token throws`, async () => {
      const redis = open(`redis://:wrong@${CLUSTER_URL.split("@")[1]}`);
      const cache = new Cache(redis);
      await redis.connected;
      // ioredis 5.3 sometimes reports the reply to the command that follows AUTH.
      await assert.rejects(cache.getOrLoad("k", noLoad), /WRONGPASS|NOAUTH/);
    });
  }
});

test("an unknown client is refused", () => {
  for (const redis of [undefined, {}]) assert.throws(() => new Cache(redis), /ioredis .* node-redis/);
});
