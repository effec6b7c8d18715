// Lets the callers of one process share loads, and repeats invalidations. `index.d.ts` documents the interface.

"use strict";

const { JsonCodec } = require("./codecs");
const { Connection, isRetryable } = require("./connection");
const { Tickets, isTicket } = require("./tickets");
const { PAUSE_MAX_MS, pause, unlessAborted, within } = require("./waits");

/** @import { CacheOptions, Invalidation, LoadOptions, RedisClient } from "./index" */
/** @import { Reply, Ticket } from "./tickets" */

/**
 * The arguments of `getOrLoad`. The key has the client's prefix.
 * @typedef {{ key: string, load: () => unknown, options: LoadOptions, timeoutMs: number }} Request
 */

/**
 * An encoded value, or `null` for "not found". No invalidation that ended before `validAt` applies to it, so it serves
 * the callers that had started by then.
 * @typedef {{ data: Buffer | null, validAt: number }} Loaded
 */

/**
 * One caller's attempt to get a key, for which the other callers in this process wait. Its outcome is `undefined` if
 * that caller aborts.
 * @typedef {{ outcome: Promise<Loaded | undefined>, expiresAt: number }} Flight
 */

/** Larder's limits for the time of a ticket and for the keys of one command. */
const TIMEOUT_MAX_MS = 60_000;
const INVALIDATED_MAX = 1_000;

/** How long `invalidate` and `sync` repeat a command. */
const REPEAT_TIME_MS = 10_000;

/** In multiples of the timeout: how long a caller waits for other processes, and for the callers of its own. */
const REMOTE_WAIT = 2;
const LOCAL_WAIT = 4;

/** Appended to a key, this names the ticket for its second try. The Python client uses the same name. */
const RETRY_SUFFIX = ":larder-retry";

/** How long the retry ticket outlasts a load: ten of a waiter's longest pauses. A later miss must not find it. */
const RETRY_LINGER_MS = 1_000;

class Cache {
  #connection;
  #tickets;
  #codec;
  #logger;
  #timeoutMs;
  /** @type {Map<string, Flight>} */
  #flights = new Map();

  /**
   * @param {RedisClient} redis
   * @param {CacheOptions} [options]
   */
  constructor(redis, { codec = new JsonCodec(), logger = console, timeout = 10 } = {}) {
    this.#codec = codec;
    this.#logger = logger;
    this.#timeoutMs = checkTimeout(timeout);
    this.#connection = new Connection(redis, logger);
    this.#tickets = new Tickets(this.#connection, logger, this.#timeoutMs);
  }

  /**
   * @param {string} key
   * @param {() => unknown} load
   * @param {LoadOptions} [options]
   * @returns {Promise<unknown>}
   */
  async getOrLoad(key, load, options = {}) {
    const { signal } = options;
    const timeoutMs = options.timeout === undefined ? this.#timeoutMs : checkTimeout(options.timeout);
    const request = { key: this.#name(key), load, options, timeoutMs };
    const startedAt = performance.now();
    const deadline = startedAt + LOCAL_WAIT * timeoutMs;
    for (let now = startedAt; now < deadline; now = performance.now()) {
      this.#checkWanted(signal);
      const flight = this.#flights.get(request.key);
      let loaded;
      if (flight && flight.expiresAt > now) {
        // A caller gives up on a slow load only once, or loads that outlast their tickets would serve nobody.
        const waitMs = (now === startedAt ? flight.expiresAt : deadline) - now + 1;
        loaded = await unlessAborted(signal, within(waitMs, flight.outcome));
      } else {
        const own = { outcome: unlessAborted(signal, this.#fetch(request)), expiresAt: now + timeoutMs };
        this.#flights.set(request.key, own);
        try {
          loaded = await own.outcome;
        } finally {
          if (this.#flights.get(request.key) === own) this.#flights.delete(request.key);
        }
      }
      signal?.throwIfAborted();
      if (loaded && loaded.validAt >= startedAt) return loaded.data && this.#codec.decode(loaded.data);
    }
    throw new Error(`another caller was still loading ${JSON.stringify(key)} after ${LOCAL_WAIT * timeoutMs} ms`);
  }

  /** @param {Invalidation} invalidation */
  async invalidate(invalidation) {
    const { keys, tags } = { ...invalidation };
    if (!keys && !tags) throw new TypeError('invalidate takes an object, such as { keys: ["a"], tags: ["b"] }');
    this.#checkWanted();
    const names = asList(keys, "keys").map((key) => this.#name(key));
    const tagWords = asList(tags, "tags").map((tag) => ["TAG", String(tag)]);
    // A load without a ticket can't learn of the invalidation, so later callers must not share it.
    if (tagWords.length > 0) this.#flights.clear();
    names.forEach((name) => this.#flights.delete(name));
    await this.#tickets.track(this.#invalidateInParts([...names.map((name) => ["KEY", name]), ...tagWords]));
  }

  async sync() {
    this.#checkWanted();
    this.#flights.clear();
    await this.#tickets.track(this.#sendUntilDone("LARDER.SYNC", []));
  }

  async close() {
    await this.#tickets.close();
    this.#connection.close();
  }

  [Symbol.asyncDispose]() {
    return this.close();
  }

  /** @param {AbortSignal} [signal] */
  #checkWanted(signal) {
    signal?.throwIfAborted();
    if (this.#tickets.isClosed) throw new Error("the cache is closed: create a new one");
  }

  /** @param {string} key */
  #name(key) {
    if (typeof key !== "string") throw new TypeError(`a key must be a string, not ${typeof key}`);
    return this.#connection.keyPrefix + key;
  }

  /**
   * Asks for the key until Larder has a value or a ticket.
   * @param {Request} request
   * @returns {Promise<Loaded>}
   */
  async #fetch(request) {
    const { key, timeoutMs, options } = request;
    const startedAt = performance.now();
    let askedAt = startedAt;
    for (let hasWaited = false; askedAt < startedAt + REMOTE_WAIT * timeoutMs; hasWaited = true) {
      let reply;
      try {
        reply = await this.#tickets.fetch(key, timeoutMs, options.signal);
      } catch (error) {
        if (!isRetryable(error)) throw error;
        return this.#loadUncached(request, `Larder is unavailable: ${error}`, Infinity);
      }
      if (isTicket(reply)) return this.#useTicket(request, reply, askedAt, hasWaited);
      if (reply !== "wait") return { data: reply, validAt: askedAt };
      await pause(askedAt - startedAt);
      this.#checkWanted(options.signal);
      askedAt = performance.now();
    }
    return this.#loadUncached(request, "other processes take too long to load it", askedAt);
  }

  /**
   * Loads the key and fills it, unless that has been in vain twice.
   *
   * Larder may refuse every result, such as "not found" while any tag changes, and waiters would then load in turn.
   * They see only "wait", so they count the tries with the ticket of a second key, which is never filled:
   *
   * 1. A waiter that receives the key's ticket takes the retry ticket too, and loads.
   * 2. If Larder refuses its result, it leaves a retry ticket open for a second.
   * 3. Each further waiter finds the retry ticket taken, so it passes the key's ticket on before it loads.
   *
   * A load that fails gives both tickets back, so a failing database still gets one query at a time.
   * @param {Request} request
   * @param {Ticket} ticket
   * @param {number} issuedAt
   * @param {boolean} hasWaited
   * @returns {Promise<Loaded>}
   */
  async #useTicket(request, ticket, issuedAt, hasWaited) {
    /** @type {Reply} */
    let retry = null;
    try {
      const words = fillOptions(request.options);
      if (hasWaited) retry = await this.#fetchRetryTicket(request);
      if (retry === "wait") {
        await this.#tickets.abandon(ticket);
        return await this.#loadUncached(request, "two loads in a row could not be cached", issuedAt);
      }
      const data = await this.#load(request);
      // After the fill, the next waiter could take the retry ticket while it is being replaced.
      if (isTicket(retry)) retry = await this.#tickets.replace(retry, RETRY_LINGER_MS, request.options.signal);
      const sentAt = performance.now();
      const isStored = await this.#tickets.fill(ticket, data, words);
      if (isTicket(retry) && !isStored) this.#tickets.forget(retry);
      return { data, validAt: isStored ? sentAt : issuedAt };
    } finally {
      await this.#tickets.abandon(retry);
      await this.#tickets.abandon(ticket);
    }
  }

  /** @param {Request} request */
  async #fetchRetryTicket({ key, timeoutMs, options }) {
    try {
      return await this.#tickets.fetch(key + RETRY_SUFFIX, timeoutMs, options.signal);
    } catch (error) {
      if (!isRetryable(error)) throw error;
      // The key's own ticket is enough for a correct load.
      return null;
    }
  }

  /**
   * @param {Request} request
   * @param {string} reason
   * @param {number} validAt
   * @returns {Promise<Loaded>}
   */
  async #loadUncached(request, reason, validAt) {
    this.#checkWanted(request.options.signal);
    this.#logger.warn(`larder-cache: ${JSON.stringify(request.key)} is not cached, because ${reason}`);
    return { data: await this.#load(request), validAt };
  }

  /** @param {Request} request */
  async #load({ load }) {
    const value = await load();
    return value === null || value === undefined ? null : Buffer.from(this.#codec.encode(value));
  }

  /** @param {string[][]} pairs */
  async #invalidateInParts(pairs) {
    for (let start = 0; start < pairs.length; start += INVALIDATED_MAX) {
      await this.#sendUntilDone("LARDER.INVALIDATE", pairs.slice(start, start + INVALIDATED_MAX).flat());
    }
  }

  /**
   * @param {string} command
   * @param {string[]} words
   */
  async #sendUntilDone(command, words) {
    const startedAt = performance.now();
    const waited = () => performance.now() - startedAt;
    for (;;) {
      try {
        await this.#connection.send(Math.max(REPEAT_TIME_MS - waited(), PAUSE_MAX_MS), command, words);
        return;
      } catch (error) {
        if (!isRetryable(error) || waited() >= REPEAT_TIME_MS) throw error;
      }
      await pause(waited());
    }
  }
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
  const words = asList(tags, "tags").flatMap((tag) => ["TAG", String(tag)]);
  if (ttl === undefined) return words;
  if (!(ttl > 0 && ttl < Infinity)) throw new RangeError(`ttl must be a positive number of seconds, not ${ttl}`);
  return [...words, "PX", String(Math.ceil(ttl * 1000))];
}

/**
 * @param {Iterable<string> | undefined} names
 * @param {string} what
 */
function asList(names, what) {
  if (typeof names === "string") throw new TypeError(`${what} must be an array: write [${JSON.stringify(names)}]`);
  return [...(names ?? [])];
}

module.exports = { Cache };
