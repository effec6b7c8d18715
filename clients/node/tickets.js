// Takes and returns fill tickets. Other processes wait while a ticket is open, so none may be left behind.

"use strict";

const { addAbortListener } = require("node:events");

const { isRetryable } = require("./connection");

/** @import { Word } from "./connection" */
/** @import { Logger } from "./index" */

/** @typedef {{ key: string, id: Buffer }} Ticket */

/**
 * The cached value, `null` for a cached "not found", a ticket, or "wait" if another caller has the ticket.
 * @typedef {Buffer | null | Ticket | "wait"} Reply
 */

/** The replies to a value for which Larder has no room. */
const NO_ROOM = /^(ERR too-large:|OOM )/;

class Tickets {
  #connection;
  #logger;
  #timeoutMs;
  /**
   * Each has the listener that gives it back when its caller aborts.
   * @type {Map<Ticket, Disposable | undefined>}
   */
  #open = new Map();
  /** @type {Set<Promise<unknown>>} */
  #running = new Set();
  #isClosed = false;

  /**
   * @param {InstanceType<typeof import("./connection").Connection>} connection
   * @param {Logger} logger
   * @param {number} timeoutMs How long the return of a ticket may take.
   */
  constructor(connection, logger, timeoutMs) {
    this.#connection = connection;
    this.#logger = logger;
    this.#timeoutMs = timeoutMs;
  }

  get isClosed() {
    return this.#isClosed;
  }

  /**
   * After an abort or `close`, a ticket is given back instead, and the result is "wait".
   * @param {string} key
   * @param {number} timeoutMs
   * @param {AbortSignal | undefined} signal
   */
  fetch(key, timeoutMs, signal) {
    return this.track(this.#fetch(key, timeoutMs, signal, timeoutMs));
  }

  /**
   * Returns whether Larder has stored the result. The caller has its own either way.
   * @param {Ticket} ticket
   * @param {Buffer | null} data
   * @param {Word[]} options
   */
  async fill(ticket, data, options) {
    if (!this.forget(ticket)) return false;
    return this.track(
      data ? this.#settle("LARDER.FILL", ticket, data, ...options) : this.#settle("LARDER.NOTFOUND", ticket),
    );
  }

  /**
   * Gives `ticket` back and asks for one that lasts `timeMs`. Returns `null` if it can't ask.
   * @param {Ticket} ticket
   * @param {number} timeMs
   * @param {AbortSignal | undefined} signal
   */
  async replace(ticket, timeMs, signal) {
    await this.abandon(ticket);
    if (this.#isClosed || signal?.aborted) return null;
    try {
      return await this.track(this.#fetch(ticket.key, timeMs, signal, this.#timeoutMs));
    } catch (error) {
      if (!isRetryable(error)) throw error;
      return null;
    }
  }

  /**
   * Gives `reply` back if it is a ticket that is still open.
   * @param {Reply} reply
   */
  async abandon(reply) {
    if (isTicket(reply) && this.forget(reply)) await this.track(this.#giveBack(reply));
  }

  /**
   * Leaves `ticket` to expire. Returns whether it was open.
   * @param {Ticket} ticket
   */
  forget(ticket) {
    this.#open.get(ticket)?.[Symbol.dispose]();
    return this.#open.delete(ticket);
  }

  /**
   * Makes `close` wait for `work`.
   * @template T
   * @param {Promise<T>} work
   */
  async track(work) {
    this.#running.add(work);
    try {
      return await work;
    } finally {
      this.#running.delete(work);
    }
  }

  async close() {
    this.#isClosed = true;
    await Promise.all([...this.#open.keys()].map((ticket) => this.abandon(ticket)));
    // Each failure goes to the caller that started the work.
    await Promise.allSettled(this.#running);
  }

  /**
   * @param {string} key
   * @param {number} timeoutMs
   * @param {AbortSignal | undefined} signal
   * @param {number} limitMs How long the reply may take.
   * @returns {Promise<Reply>}
   */
  async #fetch(key, timeoutMs, signal, limitMs) {
    const reply = parse(key, await this.#send(limitMs, "LARDER.FETCH", key, [String(timeoutMs)]));
    if (!isTicket(reply)) return reply;
    if (this.#isClosed || signal?.aborted) {
      await this.#giveBack(reply);
      return "wait";
    }
    this.#open.set(reply, signal && addAbortListener(signal, () => void this.abandon(reply)));
    return reply;
  }

  /**
   * Never throws, because the caller may have gone, or has an error of its own.
   * @param {Ticket} ticket
   */
  async #giveBack({ key, id }) {
    try {
      await this.#send(this.#timeoutMs, "LARDER.ABANDON", key, [id]);
    } catch (error) {
      this.#logger.warn(`larder-cache: the ticket of ${JSON.stringify(key)} stays open until it expires: ${error}`);
    }
  }

  /**
   * @param {string} command
   * @param {Ticket} ticket
   * @param {Word[]} words
   */
  async #settle(command, { key, id }, ...words) {
    try {
      return Number(await this.#send(this.#timeoutMs, command, key, [id, ...words])) === 1;
    } catch (error) {
      if (!isRetryable(error) && !NO_ROOM.test(/** @type {Error} */ (error).message)) throw error;
      this.#logger.warn(`larder-cache: ${JSON.stringify(key)} is not cached, because ${command} failed: ${error}`);
      return false;
    }
  }

  /**
   * @param {number} limitMs
   * @param {string} command
   * @param {string} key
   * @param {Word[]} words
   */
  #send(limitMs, command, key, words) {
    return this.#connection.send(limitMs, command, [key, ...words], (late) => {
      const reply = parse(key, late);
      return isTicket(reply) && this.#giveBack(reply);
    });
  }
}

/**
 * @param {string} key
 * @param {unknown} reply
 * @returns {Reply}
 */
function parse(key, reply) {
  if (!Array.isArray(reply)) return /** @type {Buffer | null} */ (reply);
  return String(reply[0]) === "ticket" ? { key, id: reply[1] } : "wait";
}

/**
 * @param {Reply} reply
 * @returns {reply is Ticket}
 */
function isTicket(reply) {
  return typeof reply === "object" && reply !== null && "id" in reply;
}

module.exports = { Tickets, isTicket };
