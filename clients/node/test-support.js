// The tests run against three nodes, whose addresses `cargo xtask clients` sets.

"use strict";

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { after } = require("node:test");

const { Cluster, Redis } = require("ioredis");
const { createClient, createCluster } = require("redis");

const URLS = process.env.LARDER_URLS.split(" ");
const CLUSTER_URL = process.env.LARDER_CLUSTER_URL;

/** @type {(() => void)[]} */
const disconnects = [];
after(() => disconnects.forEach((disconnect) => disconnect()));

/** The tests see each failure in the results of their calls. */
const ignore = () => {};

/** @param {Redis | Cluster} redis */
function ioredis(redis) {
  disconnects.push(() => redis.disconnect());
  return redis.on("error", ignore);
}

/** @param {import("redis").RedisClientType} redis */
function nodeRedis(redis) {
  disconnects.push(() => redis.isOpen && redis.destroy());
  redis.on("error", ignore);
  return Object.assign(redis, { connected: redis.connect().catch(ignore) });
}

/**
 * @param {string} url
 * @param {import("ioredis").ClusterOptions} [options]
 */
function ioredisCluster(url, options) {
  const { hostname: host, port, password } = new URL(url);
  // By default, a busy machine has only a second to list its slots.
  const defaults = { redisOptions: { password }, slotsRefreshTimeout: 30_000 };
  return ioredis(new Cluster([{ host, port }], { ...defaults, ...options }));
}

/**
 * Each returns a client that is still connecting. node-redis always makes automatic pipelines.
 * @type {Record<string, (url: string, options?: object) => any>}
 */
const PLAIN_CLIENTS = {
  ioredis: (url, options) => ioredis(new Redis(url, options)),
  "ioredis with pipelines": (url, options) => ioredis(new Redis(url, { enableAutoPipelining: true, ...options })),
  "node-redis": (url, options) => nodeRedis(createClient({ url, ...options })),
};

/** @type {Record<string, (url: string, options?: object) => any>} */
const CLUSTER_CLIENTS = {
  "ioredis cluster": ioredisCluster,
  "ioredis cluster with pipelines": (url, options) => ioredisCluster(url, { enableAutoPipelining: true, ...options }),
  "node-redis cluster": (url, options) =>
    nodeRedis(createCluster({ rootNodes: [{ url }], defaults: { password: new URL(url).password }, ...options })),
};

/** @param {any} redis */
async function connected(redis) {
  await (redis.connected ?? once(redis, "ready"));
  return redis;
}

/**
 * Each returns a connected client of a node.
 * @type {[string, (node: number, options?: object) => Promise<any>][]}
 */
const CLIENTS = [
  ...Object.entries(PLAIN_CLIENTS).map(([name, open]) => [
    name,
    (node, options) => connected(open(URLS[node], options)),
  ]),
  ...Object.entries(CLUSTER_CLIENTS).map(([name, open]) => [
    name,
    (_, options) => connected(open(CLUSTER_URL, options)),
  ]),
];

/** Looks at the cluster from outside. */
const observer = PLAIN_CLIENTS.ioredis(URLS[1]);

/**
 * Returns whether `key` has neither a value nor an open ticket.
 * @param {string} key
 */
async function isFree(key) {
  return (await observer.call("LARDER.FETCH", key, 1))?.[0] === "ticket";
}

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

module.exports = { CLIENTS, CLUSTER_CLIENTS, CLUSTER_URL, PLAIN_CLIENTS, URLS, isFree, noLoad, observer, slowLoad };
