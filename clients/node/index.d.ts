import type { Cluster, Redis } from "ioredis";

export type RedisClient = Redis | Cluster;

/** Converts values to bytes and back. */
export interface Codec {
  encode(value: unknown): Uint8Array | string;
  decode(data: Buffer): unknown;
}

export interface CacheOptions {
  /** The default is JSON. */
  codec?: Codec;
  /** Is told of each load that could not be cached. The default is `console`. */
  logger?: { warn(message: string): void };
  /** How many seconds a load may take, at most 60. The default is 10. */
  timeout?: number;
}

export interface LoadOptions {
  /** After how many seconds the value expires. The default is the group's ttl, or else five minutes. */
  ttl?: number;
  tags?: Iterable<string>;
  /** Overrides the cache's timeout. */
  timeout?: number;
}

export interface Invalidation {
  keys?: Iterable<string>;
  tags?: Iterable<string>;
}

/** Create one for the process, because only callers of the same object share a load. */
export class Cache {
  constructor(redis: RedisClient, options?: CacheOptions);

  /**
   * Returns the cached value of `key`. On a miss, one caller in the cluster runs `load`, and the others wait.
   *
   * `load` returns `null` or `undefined` if the key does not exist. Its result is cached only if it comes within the
   * timeout, and neither the key nor one of the tags has been invalidated meanwhile. A miss returns the decoded value,
   * as a hit does, so with JSON a `Date` comes back as a string.
   */
  getOrLoad<T>(key: string, load: () => T | PromiseLike<T>, options?: LoadOptions): Promise<NonNullable<T> | null>;

  /** Removes the keys and the values with one of the tags, and cancels their loads. Call it after the commit. */
  invalidate(invalidation: Invalidation): Promise<void>;
}
