/// <reference lib="esnext.disposable" />

/**
 * `Redis` or `Cluster` of ioredis, or one from `createClient` or `createCluster` of node-redis.
 * The type names neither package, because an application installs only one.
 */
export type RedisClient = { callBuffer(...words: never): unknown } | { withTypeMapping(mapping: never): unknown };

/** Converts values to bytes and back. */
export interface Codec {
  encode(value: unknown): Uint8Array | string;
  decode(data: Buffer): unknown;
}

/** The default: JSON, for the values that come back equal. Any other value, such as a `Date`, throws. */
export class JsonCodec implements Codec {
  encode(value: unknown): string;
  decode(data: Buffer): unknown;
}

/**
 * JSON that may change a value: a `Date` comes back as a string, and a class instance as a plain object. It throws for
 * what would become `null` or `{}`, such as `NaN` or a `Map`.
 */
export class PlainJsonCodec implements Codec {
  encode(value: unknown): string;
  decode(data: Buffer): unknown;
}

/** A class whose constructor reads what its `toString` returns, such as Prisma's `Decimal` or MongoDB's `ObjectId`. */
export type TextClass = new (text: string) => object;

/**
 * Also carries `Date`, `BigInt`, `Map`, `Set`, `Buffer`, `Uint8Array`, `undefined`, `NaN`, the infinities, and objects
 * without a prototype. A value that JSON can carry is stored as JSON, so other codecs and languages can read it.
 */
export class RichCodec implements Codec {
  /** Takes further classes to carry, as in `{ Decimal }`. Their names are stored, so all processes need the same. */
  constructor(classes?: Record<string, TextClass>);
  encode(value: unknown): string;
  decode(data: Buffer): unknown;
}

export interface Logger {
  warn(message: string): void;
}

export interface CacheOptions {
  /** The default is a `JsonCodec`. */
  codec?: Codec;
  /** Is told of each load that could not be cached. The default is `console`. */
  logger?: Logger;
  /** How many seconds a load may take, at most 60. The default is 10. */
  timeout?: number;
}

export interface LoadOptions {
  /** After how many seconds the value expires. The default is the group's ttl, or else five minutes. */
  ttl?: number;
  tags?: Iterable<string>;
  /** Overrides the cache's timeout. */
  timeout?: number;
  /** Makes the call throw the signal's reason, and lets the next caller load at once. It does not stop `load`. */
  signal?: AbortSignal;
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
   * as a hit does.
   */
  getOrLoad<T>(key: string, load: () => T | PromiseLike<T>, options?: LoadOptions): Promise<NonNullable<T> | null>;

  /** Removes the keys and the values with one of the tags, and cancels their loads. Call it after the commit. */
  invalidate(invalidation: Invalidation): Promise<void>;

  /** Waits until all groups that follow their queries have applied the earlier commits. Call it after yours. */
  sync(): Promise<void>;

  /**
   * Lets other processes take over the running loads, and waits for the commands that are under way. The running loads
   * still return their values, and later calls throw. The Redis client stays open, so close it afterwards.
   */
  close(): Promise<void>;

  [Symbol.asyncDispose](): Promise<void>;
}
