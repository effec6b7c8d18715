// Sends commands through ioredis or node-redis, and hides how their clients differ. It requires neither package, so an
// application installs only its own.

"use strict";

const { errorMonitor } = require("node:events");

const { within } = require("./waits");

/** @import { EventEmitter } from "node:events" */
/** @import { Cluster, Redis } from "ioredis" */
/** @import { RedisClientType, RedisClusterType } from "redis" */
/** @import { Logger, RedisClient } from "./index" */

/** @typedef {string | Buffer} Word */

/**
 * @typedef {object} Driver
 * @property {string} keyPrefix Both libraries add their prefix only to commands that they know.
 * @property {string | symbol} refusalEvent Reports a wrong token, while commands wait for the next connection.
 * @property {() => boolean} isReady
 * @property {(command: string, words: Word[], limitMs: number) => Promise<unknown>} send
 */

/** How long a command waits for the client to connect. */
const CONNECT_TIME_MS = 2_000;

const KEYLESS = ["LARDER.INVALIDATE", "LARDER.SYNC"];
const COMMANDS = ["LARDER.FETCH", "LARDER.FILL", "LARDER.NOTFOUND", "LARDER.ABANDON", ...KEYLESS];

/** Makes node-redis return strings as bytes. A type is named by its first byte in the protocol. */
const AS_BUFFERS = { ["$".charCodeAt(0)]: Buffer };

/** The classes of error replies in ioredis and node-redis. */
const REPLY_ERRORS = ["ReplyError", "SimpleError", "BlobError"];

/** The replies that describe the state of the cluster, and no mistake of the caller. */
const RETRYABLE =
  /^(ERR (timed-out|indeterminate|overloaded|owner-unreachable|no-authority|draining):|ERR max number of|CLUSTERDOWN )/;

class Connection {
  #driver;
  #logger;
  /** @type {unknown} */
  #refusal;
  #listeners = new DisposableStack();

  /**
   * @param {RedisClient} redis
   * @param {Logger} logger
   */
  constructor(redis, logger) {
    this.#driver = driverFor(redis);
    this.#logger = logger;
    const emitter = /** @type {EventEmitter} */ (/** @type {unknown} */ (redis));
    this.#listen(emitter, this.#driver.refusalEvent, (error) => this.#noteRefusal(error));
    this.#listen(emitter, "ready", () => (this.#refusal = undefined));
  }

  get keyPrefix() {
    return this.#driver.keyPrefix;
  }

  /**
   * @param {number} limitMs
   * @param {string} command
   * @param {Word[]} words
   * @param {(reply: unknown) => unknown} [onLateReply] The client may still send a command after this has given up.
   * @returns {Promise<unknown>}
   */
  async send(limitMs, command, words, onLateReply) {
    // Without a connection, the client would queue the command for ten seconds or more.
    const isReady = this.#driver.isReady();
    const waitMs = isReady ? limitMs : Math.min(limitMs, CONNECT_TIME_MS);
    const sent = this.#driver.send(command, words, waitMs);
    // ioredis emits no error unless the application listens for it, but it rejects the queued commands.
    if (!isReady) sent.catch((error) => this.#driver.isReady() || this.#noteRefusal(error));
    try {
      const reply = await within(waitMs, sent);
      if (reply !== undefined) return reply;
      sent
        .then(onLateReply)
        .catch((error) => this.#logger.warn(`larder-cache: an overdue ${command} failed: ${error}`));
      throw new Error(`Larder did not answer ${command} in time`);
    } catch (error) {
      throw this.#refusal && !this.#driver.isReady() ? this.#refusal : error;
    }
  }

  /** The client belongs to the application, and stays open. */
  close() {
    this.#listeners.dispose();
  }

  /** @param {unknown} error */
  #noteRefusal(error) {
    if (!isRetryable(error)) this.#refusal ??= error;
  }

  /**
   * @param {EventEmitter} emitter
   * @param {string | symbol} event
   * @param {(error: unknown) => void} listener
   */
  #listen(emitter, event, listener) {
    emitter.on(event, listener);
    this.#listeners.defer(() => emitter.off(event, listener));
  }
}

/**
 * @param {RedisClient} redis
 * @returns {Driver}
 */
function driverFor(redis) {
  const has = (/** @type {string} */ method) => typeof Object(redis)[method] === "function";
  if (has("callBuffer")) return ioredisDriver(/** @type {Redis | Cluster} */ (redis));
  if (has("withTypeMapping") && !has("getMasterNode") && !("totalClients" in redis)) {
    return nodeRedisDriver(/** @type {RedisClientType | RedisClusterType} */ (redis));
  }
  throw new TypeError(
    "Cache needs a client from ioredis 5 or 6, or createClient or createCluster of node-redis 5 or 6",
  );
}

/**
 * @param {Redis | Cluster} redis
 * @returns {Driver}
 */
function ioredisDriver(redis) {
  // In an automatic pipeline, ioredis 5 drops the name of a command from `callBuffer`, which ends the process.
  const ignored = new Set([...(redis.options.autoPipeliningIgnoredCommands ?? []), ...COMMANDS]);
  redis.options.autoPipeliningIgnoredCommands = [...ignored];
  return {
    keyPrefix: redis.options.keyPrefix ?? "",
    refusalEvent: redis.isCluster ? "node error" : errorMonitor,
    isReady: () => redis.status === "ready",
    send: (command, words) => redis.callBuffer(command, words),
  };
}

/**
 * @param {RedisClientType | RedisClusterType} redis
 * @returns {Driver}
 */
function nodeRedisDriver(redis) {
  // A cluster client of version 5 does not tell whether it is connected.
  const isReady = () => redis.isReady ?? redis.isOpen;
  return {
    keyPrefix: String(Object(redis)._keyPrefix ?? ""),
    refusalEvent: errorMonitor,
    isReady,
    async send(command, words, limitMs) {
      // Without a signal, the queue of unsent commands would grow for as long as an outage lasts.
      const abortSignal = isReady() ? undefined : AbortSignal.timeout(Math.ceil(limitMs));
      const options = { typeMapping: AS_BUFFERS, abortSignal };
      if (!("masters" in redis)) return redis.sendCommand([command, ...words], options);
      const key = KEYLESS.includes(command) ? undefined : words[0];
      return redis.sendCommand(key, false, [command, ...words], options);
    },
  };
}

/**
 * Any error but a reply means that the connection has failed.
 * @param {unknown} error
 */
function isRetryable(error) {
  const isReply = error instanceof Error && REPLY_ERRORS.includes(error.constructor.name);
  return !isReply || RETRYABLE.test(error.message);
}

module.exports = { Connection, isRetryable };
