// Pauses, and limits on how long a promise is awaited.

"use strict";

const { addAbortListener } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");

/** A pause is a quarter of the time waited so far, within these limits. */
const PAUSE_MIN_MS = 5;
const PAUSE_MAX_MS = 100;

/** @param {number} waitedMs */
function pause(waitedMs) {
  return sleep(Math.min(Math.max(waitedMs / 4, PAUSE_MIN_MS), PAUSE_MAX_MS) * (1 - Math.random() / 5));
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
 * Resolves to `undefined` once `signal` is aborted, even if `promise` then fails for that reason.
 * @template T
 * @param {AbortSignal | undefined} signal
 * @param {Promise<T>} promise
 * @returns {Promise<T | undefined>}
 */
function unlessAborted(signal, promise) {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const listener = addAbortListener(signal, () => resolve(undefined));
    promise.then(resolve, reject).finally(() => listener[Symbol.dispose]());
  });
}

module.exports = { PAUSE_MAX_MS, pause, unlessAborted, within };
