// Loads each missing key once for all processes that share a Larder cluster. `index.d.ts` documents the interface.

"use strict";

const { setTimeout: sleep } = require("node:timers/promises");

/** @import { CacheOptions, Codec, Invalidation, LoadOptions, RedisClient } from "./index" */

/**
 * An encoded value, or `null` for "not found". No invalidation that ended before `validAt` applies to it, so it serves
 * the callers that had started by then.
 * @typedef {{ data: Buffer | null, validAt: number }} Loaded
 */

/**
 * One caller's attempt to get a key, for which the other callers in this process wait.
 * @typedef {{ outcome: Promise<Loaded>, expiresAt: number }} Flight
 */

/** Larder's limits for the time of a ticket and for the keys of one command. */
const TIMEOUT_MAX_MS = 60_000;
const INVALIDATED_MAX = 1_000;

/** How long `invalidate` repeats a command. */
const INVALIDATE_TIME_MS = 10_000;

/** How long a command waits for ioredis to connect. */
const CONNECT_TIME_MS = 2_000;

/** A pause is a quarter of the time waited so far, within these limits. */
const PAUSE_MIN_MS = 5;
const PAUSE_MAX_MS = 100;

/** In multiples of the timeout: how long a caller waits for other processes, and for the callers of its own. */
const REMOTE_WAIT = 2;
const LOCAL_WAIT = 4;

/** The replies that describe the state of the cluster, and no mistake of the caller. */
const RETRYABLE =
  /^(ERR (timed-out|indeterminate|overloaded|owner-unreachable|no-authority|draining):|ERR max number of|CLUSTERDOWN )/;

/** The replies to a value for which Larder has no room. */
const NO_ROOM = /^(ERR too-large:|OOM )/;

/** @type {Codec} */
const JSON_CODEC = {
  encode: (value) => JSON.stringify(value, rejectLossy),
  decode: (data) => JSON.parse(data.toString()),
};

class Cache {
  #redis;
  #codec;
  #logger;
  #timeoutMs;
  #keyPrefix;
  /** @type {Map<string, Flight>} */
  #flights = new Map();
  /** @type {Error | undefined} */
  #refusal;

  /**
   * @param {RedisClient} redis
   * @param {CacheOptions} [options]
   */
  constructor(redis, { codec = JSON_CODEC, logger = console, timeout = 10 } = {}) {
    if (typeof redis?.callBuffer !== "function") throw new TypeError("Cache needs a client from ioredis");
    this.#redis = redis;
    this.#codec = codec;
    this.#logger = logger;
    this.#timeoutMs = checkTimeout(timeout);
    // ioredis adds the prefix only to commands that it knows.
    this.#keyPrefix = redis.options.keyPrefix ?? "";
    // A cluster client with a wrong token keeps its commands queued, and tells only its listeners.
    if (redis.isCluster) {
      /** @type {import("node:events").EventEmitter} */ (redis)
        .on("node error", (error) => (this.#refusal = isRetryable(error) ? this.#refusal : error))
        .on("ready", () => (this.#refusal = undefined));
    }
  }

  /**
   * @param {string} key
   * @param {() => unknown} load
   * @param {LoadOptions} [options]
   * @returns {Promise<unknown>}
   */
  async getOrLoad(key, load, options = {}) {
    const name = this.#name(key);
    const timeoutMs = options.timeout === undefined ? this.#timeoutMs : checkTimeout(options.timeout);
    const startedAt = performance.now();
    const deadline = startedAt + LOCAL_WAIT * timeoutMs;
    for (let now = startedAt; now < deadline; now = performance.now()) {
      const flight = this.#flights.get(name);
      let loaded;
      if (flight && flight.expiresAt > now) {
        // A caller gives up on a slow load only once, or loads that outlast their tickets would serve nobody.
        loaded = await within((now === startedAt ? flight.expiresAt : deadline) - now + 1, flight.outcome);
      } else {
        const own = { outcome: this.#fetch(name, load, options, timeoutMs), expiresAt: now + timeoutMs };
        this.#flights.set(name, own);
        try {
          loaded = await own.outcome;
        } finally {
          if (this.#flights.get(name) === own) this.#flights.delete(name);
        }
      }
      if (loaded && loaded.validAt >= startedAt) return loaded.data && this.#codec.decode(loaded.data);
    }
    throw new Error(`another caller was still loading ${JSON.stringify(key)} after ${LOCAL_WAIT * timeoutMs} ms`);
  }

  /** @param {Invalidation} invalidation */
  async invalidate(invalidation) {
    const { keys, tags } = { ...invalidation };
    if (!keys && !tags) throw new TypeError('invalidate takes an object, such as { keys: ["a"], tags: ["b"] }');
    const names = asList(keys, "keys").map((key) => this.#name(key));
    const tagWords = asList(tags, "tags").map((tag) => ["TAG", tag]);
    // A load without a ticket can't learn of the invalidation, so later callers must not share it.
    if (tagWords.length > 0) this.#flights.clear();
    names.forEach((name) => this.#flights.delete(name));
    const pairs = [...names.map((name) => ["KEY", name]), ...tagWords];
    for (let start = 0; start < pairs.length; start += INVALIDATED_MAX) {
      await this.#invalidatePart(pairs.slice(start, start + INVALIDATED_MAX).flat());
    }
  }

  /** @param {string} key */
  #name(key) {
    if (typeof key !== "string") throw new TypeError(`a key must be a string, not ${typeof key}`);
    return this.#keyPrefix + key;
  }

  /**
   * Asks for the key until Larder has a value or a ticket.
   * @param {string} key
   * @param {() => unknown} load
   * @param {LoadOptions} options
   * @param {number} timeoutMs
   * @returns {Promise<Loaded>}
   */
  async #fetch(key, load, options, timeoutMs) {
    const startedAt = performance.now();
    let askedAt = startedAt;
    while (askedAt < startedAt + REMOTE_WAIT * timeoutMs) {
      let reply;
      try {
        reply = await this.#send(timeoutMs, "LARDER.FETCH", [key, timeoutMs]);
      } catch (error) {
        if (!isRetryable(error)) throw error;
        this.#warn(key, `Larder is unavailable: ${error}`);
        return { data: await this.#load(load), validAt: Infinity };
      }
      if (!Array.isArray(reply)) return { data: /** @type {Buffer | null} */ (reply), validAt: askedAt };
      if (isTicket(reply)) return this.#fill(key, reply[1], load, options, askedAt);
      await pause(askedAt - startedAt);
      askedAt = performance.now();
    }
    this.#warn(key, "other processes take too long to load it");
    return { data: await this.#load(load), validAt: askedAt };
  }

  /**
   * @param {string} key
   * @param {Buffer} ticket
   * @param {() => unknown} load
   * @param {LoadOptions} options
   * @param {number} issuedAt
   * @returns {Promise<Loaded>}
   */
  async #fill(key, ticket, load, options, issuedAt) {
    let words, data;
    try {
      words = fillOptions(options);
      data = await this.#load(load);
    } catch (error) {
      await this.#returnTicket("LARDER.ABANDON", key, [ticket]);
      throw error;
    }
    const sentAt = performance.now();
    const isStored = await (data
      ? this.#returnTicket("LARDER.FILL", key, [ticket, data, ...words])
      : this.#returnTicket("LARDER.NOTFOUND", key, [ticket]));
    return { data, validAt: isStored ? sentAt : issuedAt };
  }

  /** @param {() => unknown} load */
  async #load(load) {
    const value = await load();
    return value === null || value === undefined ? null : Buffer.from(this.#codec.encode(value));
  }

  /**
   * Returns whether Larder has stored the result. The caller has its own either way.
   * @param {string} command
   * @param {string} key
   * @param {(string | Buffer | number)[]} words
   */
  async #returnTicket(command, key, words) {
    try {
      return Number(await this.#send(this.#timeoutMs, command, [key, ...words])) === 1;
    } catch (error) {
      if (!isRetryable(error) && !NO_ROOM.test(/** @type {Error} */ (error).message)) throw error;
      this.#warn(key, `${command} failed: ${error}`);
      return false;
    }
  }

  /** @param {string[]} words */
  async #invalidatePart(words) {
    const startedAt = performance.now();
    const waited = () => performance.now() - startedAt;
    for (;;) {
      try {
        await this.#send(Math.max(INVALIDATE_TIME_MS - waited(), PAUSE_MAX_MS), "LARDER.INVALIDATE", words);
        return;
      } catch (error) {
        if (!isRetryable(error) || waited() >= INVALIDATE_TIME_MS) throw error;
      }
      await pause(waited());
    }
  }

  /**
   * @param {number} limitMs
   * @param {string} command
   * @param {(string | Buffer | number)[]} words
   * @returns {Promise<unknown>}
   */
  async #send(limitMs, command, words) {
    // Without a connection, ioredis would queue the command for ten seconds or more.
    const waitMs = this.#redis.status === "ready" ? limitMs : Math.min(limitMs, CONNECT_TIME_MS);
    const sent = this.#redis.callBuffer(command, words);
    const reply = await within(waitMs, sent);
    if (reply !== undefined) return reply;
    // ioredis may still send the command. A ticket that nobody uses would make other processes wait until it expires.
    sent
      .then((late) => isTicket(late) && this.#redis.callBuffer("LARDER.ABANDON", words[0], late[1]))
      .catch((error) => this.#logger.warn(`larder-cache: an overdue ${command} has failed: ${error}`));
    if (this.#refusal && this.#redis.status !== "ready") throw this.#refusal;
    throw new Error(`Larder did not answer ${command} in time`);
  }

  /**
   * @param {string} key
   * @param {string} reason
   */
  #warn(key, reason) {
    this.#logger.warn(`larder-cache: ${JSON.stringify(key)} is not cached, because ${reason}`);
  }
}

/**
 * Resolves to `undefined` if `promise` takes too long.
 * @template T
 * @param {number} limitMs
 * @param {Promise<T>} promise
 * @returns {Promise<T | undefined>}
 */
function within(limitMs, promise) {
  return new Promise((resolve, reject) => {
    // The connection keeps the process alive, and a timer that does not is cheaper.
    const timer = setTimeout(() => resolve(undefined), Math.ceil(limitMs)).unref();
    promise.then(
      (value) => {
        clearTimeout(timer);
        resolve(value);
      },
      (error) => {
        clearTimeout(timer);
        reject(error);
      },
    );
  });
}

/**
 * @param {unknown} reply
 * @returns {reply is [Buffer, Buffer]}
 */
function isTicket(reply) {
  return Array.isArray(reply) && String(reply[0]) === "ticket";
}

/**
 * Any error but a reply means that the connection has failed.
 * @param {unknown} error
 */
function isRetryable(error) {
  return error instanceof Error && error.name === "ReplyError" ? RETRYABLE.test(error.message) : true;
}

/** @param {number} waitedMs */
function pause(waitedMs) {
  return sleep(Math.min(Math.max(waitedMs / 4, PAUSE_MIN_MS), PAUSE_MAX_MS) * (1 - Math.random() / 5));
}

/**
 * Returns the timeout in milliseconds.
 * @param {number} seconds
 */
function checkTimeout(seconds) {
  const ms = Math.round(seconds * 1000);
  if (ms >= 1 && ms <= TIMEOUT_MAX_MS) return ms;
  throw new RangeError(`timeout must be from 0.001 to ${TIMEOUT_MAX_MS / 1000} seconds, not ${seconds}`);
}

/** @param {LoadOptions} options */
function fillOptions({ ttl, tags }) {
  const words = asList(tags, "tags").flatMap((tag) => ["TAG", tag]);
  if (ttl === undefined) return words;
  if (!(ttl > 0 && ttl < Infinity)) throw new RangeError(`ttl must be a positive number of seconds, not ${ttl}`);
  return [...words, "PX", Math.ceil(ttl * 1000)];
}

/**
 * @param {Iterable<string> | undefined} names
 * @param {string} what
 */
function asList(names, what) {
  if (typeof names === "string") throw new TypeError(`${what} must be an array: write [${JSON.stringify(names)}]`);
  return [...(names ?? [])];
}

/**
 * Throws for the values that `JSON.stringify` would turn into `null` or `{}`, or drop. Only an undefined property may go.
 * @this {unknown}
 * @param {string} name
 * @param {unknown} value
 */
function rejectLossy(name, value) {
  const type = Object.prototype.toString.call(value).slice("[object ".length, -1);
  const isCarried =
    ["Object", "Array", "String", "Boolean", "Null"].includes(type) ||
    Number.isFinite(value) ||
    (value === undefined && !Array.isArray(this));
  if (isCarried) return value;
  const place = name ? ` in ${JSON.stringify(name)}` : "";
  throw new TypeError(`JSON can't carry the ${type}${place}: convert it, or pass a codec`);
}

module.exports = { Cache };
