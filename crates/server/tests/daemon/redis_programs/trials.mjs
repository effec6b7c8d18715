// Short trials of Node.js libraries. Takes the addresses of three nodes, and prints TAP.

import { deepStrictEqual as expect, rejects } from 'node:assert';
import { setTimeout as sleep } from 'node:timers/promises';

import createNextHandler from '@fortedigital/nextjs-cache-handler/redis-strings';
import KeyvRedis from '@keyv/redis';
import { ThrottlerStorageRedisService } from '@nest-lab/throttler-storage-redis';
import { createCache } from 'async-cache-dedupe';
import { RedisStore } from 'connect-redis';
import Redis from 'ioredis';
import Keyv from 'keyv';
import { createClient } from 'redis';
import Redlock from 'redlock';

const URLS = process.argv.slice(2).map((address) => `redis://${address}`);
const range = (length) => [...Array(length).keys()];
const connect = (node, database = 0) => new Redis(`${URLS[node % 3]}/${database}`);
const connectNodeRedis = () => Promise.all(URLS.map((url) => createClient({ url }).connect()));

async function checkRedlock(resources) {
  const [holder, rival] = range(2).map((node) => new Redlock([connect(node)], { retryCount: 0 }));
  const lock = await holder.lock(resources, 600_000);
  for (const resource of resources) await rejects(rival.lock(resource, 600_000));
  await lock.extend(900_000);
  await lock.unlock();
  await rival.lock(resources, 600_000);
}

// The library swallows errors, so only the number of loads shows whether it caches.
async function checkDedupe(query) {
  let loads = 0;
  const caches = range(3).map((node) => {
    const storage = { type: 'redis', options: { client: connect(node), invalidation: true } };
    return createCache({ ttl: 600, storage }).define('search', { references: () => ['user:1'] }, async () => ++loads);
  });
  for (const [round, reference] of ['user:1', 'user:*'].entries()) {
    for (const cache of caches) expect(await cache.search(query), round + 1);
    await caches[1].invalidateAll(reference);
  }
  expect(await caches[2].search(query), 3);
}

const TRIALS = {
  async ioredis_databases_are_separate() {
    for (const database of range(16)) await connect(database, database).set('site', database);
    await connect(0, 5).flushdb();
    for (const database of range(16)) {
      const client = connect(database + 1, database);
      const expected = database === 5 ? [null, []] : [`${database}`, ['site']];
      expect([await client.get('site'), await client.keys('*')], expected);
    }
  },

  async ioredis_watch_guards_a_lock() {
    const [holder, rival] = [connect(0, 2), connect(1, 2)];
    for (const key of range(12).map((number) => `lock${number}`)) {
      await holder.set(key, 'holder');
      await holder.watch(key);
      await rival.set(key, 'rival');
      expect([await holder.multi().del(key).exec(), await holder.get(key)], [null, 'rival']);
      await rival.watch(key);
      expect([await rival.multi().del(key).exec(), await holder.get(key)], [[[null, 1]], null]);
    }
  },

  async ioredis_watch_loses_no_increment() {
    const add = async (client) => {
      for (let added = 0; added < 20; ) {
        await client.watch('count');
        const count = Number(await client.get('count'));
        if (await client.multi().set('count', count + 1).exec()) added += 1;
      }
    };
    await Promise.all(range(3).map((node) => add(connect(node))));
    expect(await connect(0).get('count'), '60');
  },

  async nestjs_throttler_blocks_beyond_the_limit() {
    const storages = URLS.map((url) => new ThrottlerStorageRedisService(url));
    for (const user of range(6)) {
      const hit = (node) => storages[node % 3].increment(`user${user}`, 600_000, 10, 600_000, 'default');
      const records = await Promise.all(range(30).map(hit));
      expect(records.filter((record) => !record.isBlocked).length, 10);
      expect(new Set(records.map((record) => record.totalHits)).size, 30);
    }
  },

  async nestjs_throttler_unblocks() {
    const storages = URLS.map((url) => new ThrottlerStorageRedisService(url));
    const isBlocked = async (node) => (await storages[node].increment('ada', 1000, 1, 1000, 'default')).isBlocked;
    expect([await isBlocked(0), await isBlocked(1)], [false, true]);
    await sleep(1200);
    expect(await isBlocked(2), false);
  },

  async nextjs_handler_revalidates_a_tag() {
    const clients = await connectNodeRedis();
    const handlers = clients.map((client) => createNextHandler({ client, keyPrefix: 'next:' }));
    const lifespan = { expireAt: Math.floor(Date.now() / 1000) + 600 };
    for (const page of range(40)) {
      const [tags, value] = [[page % 2 ? 'odd' : 'even'], { kind: 'PAGES', html: 'page' }];
      await handlers[0].set(`/${page}`, { tags, value, lifespan, lastModified: Date.now() - 1000 });
    }
    const read = async (page) => (await handlers[2].get(`/${page}`, { implicitTags: ['_N_T_/'] }))?.value.html;
    await handlers[1].revalidateTag('even');
    expect(await Promise.all(range(40).map(read)), range(40).map((page) => (page % 2 ? 'page' : undefined)));
    await handlers[1].revalidateTag('_N_T_/');
    expect(await read(1), undefined);
  },

  async connect_redis_keeps_sessions() {
    const stores = (await connectNodeRedis()).map((client) => new RedisStore({ client }));
    const session = (user) => ({ cookie: {}, user });
    for (const user of range(20)) await stores[0].set(`id${user}`, session(user));
    await stores[1].touch('id1', session(1));
    await stores[1].destroy('id2');
    expect([await stores[2].get('id1'), await stores[2].get('id2')], [session(1), null]);
    expect((await stores[0].all()).length, 19);
    await stores[1].clear();
    expect(await stores[2].length(), 0);
  },

  async keyv_clears_a_namespace() {
    const open = (node, namespace) => new Keyv({ store: new KeyvRedis(URLS[node]), namespace });
    const [stores, other] = [range(3).map((node) => open(node, 'users')), open(0, 'pages')];
    await other.set('key1', 'kept', 600_000);
    await stores[0].setMany(range(20).map((value) => ({ key: `key${value}`, value, ttl: 600_000 })));
    await stores[1].delete('key2');
    expect(await stores[2].getMany(['key1', 'key2']), [1, undefined]);
    expect((await Array.fromAsync(stores[0].iterator())).length, 19);
    await stores[1].clear();
    expect([await stores[2].has('key1'), await other.get('key1')], [false, 'kept']);
  },

  redlock_on_one_resource: () => checkRedlock(['job']),
  redlock_on_two_resources: () => checkRedlock(['job', 'file']),
  async_cache_dedupe_invalidates: () => checkDedupe('short'),
  async_cache_dedupe_with_a_long_key: () => checkDedupe('long'.repeat(4000)),
};

console.log(`1..${Object.keys(TRIALS).length}`);
for (const [index, [name, trial]] of Object.entries(TRIALS).entries()) {
  await connect(0).flushall();
  try {
    await trial();
    console.log(`ok ${index + 1} ${name}`);
  } catch (error) {
    console.log(`not ok ${index + 1} ${name}\n${error.stack}`);
  }
}
// The open connections would keep the process alive.
process.stdout.write('', () => process.exit());
