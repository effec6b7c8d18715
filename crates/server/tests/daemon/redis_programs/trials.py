"""Short trials of Python libraries. Takes the addresses of three nodes, and prints TAP."""

import asyncio
import inspect
import sys
import time
import traceback

import cashews
import django
import limits
import pyrate_limiter
import redis
from django.conf import settings
from django.core.cache import caches
from django.db import connection, models
from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend

URLS = [f"redis://{address}/0" for address in sys.argv[1:]]
TRIALS = []

settings.configure(
    CACHES={url: {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url} for url in URLS},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["cacheops", __name__],
    CACHEOPS_REDIS=URLS[0],
    CACHEOPS={"*.*": {"ops": "all", "timeout": 600}},
)
django.setup()


def trial(function):
    TRIALS.append(function)
    return function


def expect(actual, expected):
    assert actual == expected, f"{actual!r} is not {expected!r}"


def limiters(strategy):
    return [strategy(limits.storage.storage_from_string(url)) for url in URLS]


def check_limiter(strategy):
    nodes, rate = limiters(strategy), limits.parse("4/day")
    expect([nodes[hit % 3].hit(rate, "ada") for hit in range(6)], [True] * 4 + [False] * 2)
    expect([nodes[0].get_window_stats(rate, user).remaining for user in ("ada", "bob")], [0, 4])
    nodes[1].clear(rate, "ada")
    assert nodes[2].hit(rate, "ada")


@trial
def limits_fixed_window():
    check_limiter(limits.strategies.FixedWindowRateLimiter)


@trial
def limits_moving_window():
    check_limiter(limits.strategies.MovingWindowRateLimiter)


@trial
def limits_sliding_window():
    check_limiter(limits.strategies.SlidingWindowCounterRateLimiter)


@trial
def limits_sliding_window_moves_on():
    nodes, rate = limiters(limits.strategies.SlidingWindowCounterRateLimiter), limits.parse("100/2 seconds")
    assert nodes[0].hit(rate, "ada", cost=100)
    time.sleep(2.5)
    # The script renames the full window, which now counts for at most three quarters.
    assert nodes[1].hit(rate, "ada", cost=20)
    assert nodes[2].get_window_stats(rate, "ada").remaining <= 80


@trial
def limits_reset():
    nodes, rate = limiters(limits.strategies.FixedWindowRateLimiter), limits.parse("1/day")
    users = [f"user{number}" for number in range(30)]
    assert all(nodes[0].hit(rate, user) for user in users)
    expect(nodes[1].storage.reset(), len(users))
    assert all(nodes[2].hit(rate, user) for user in users)


@trial
async def fastapi_cache_clears_a_namespace():
    backends = [RedisBackend(redis.asyncio.from_url(url)) for url in URLS]
    keys = [f"app:{namespace}:{number}" for namespace in ("users", "pages") for number in range(20)]
    for key in keys:
        await backends[0].set(key, b"value", expire=600)
    FastAPICache.init(backends[1], prefix="app")
    await FastAPICache.clear("users")
    expect([(await backends[2].get_with_ttl(key))[1] for key in keys], [None] * 20 + [b"value"] * 20)
    for backend in backends:
        await backend.redis.aclose()


@trial
async def cashews_deletes_by_tag_and_pattern():
    nodes = [cashews.Cache() for _ in URLS]
    for node, url in zip(nodes, URLS):
        node.setup(url, suppress=False)
    keys = [f"item:{number}" for number in range(20)]
    for number, key in enumerate(keys):
        await nodes[0].set(key, "value", expire=600, tags=["odd" if number % 2 else "even"])
    await nodes[1].delete_tags("even")
    expect(list(await nodes[2].get_many(*keys)), [None, "value"] * 10)
    await nodes[2].delete_match("item:*")
    expect(list(await nodes[0].get_many(*keys)), [None] * 20)
    for node in nodes:
        await node.close()


@trial
def django_redis_sets():
    first, second, third = (caches[url] for url in URLS)
    expect([first.sadd("left", "a", "b", 3), first.sadd("right", "b", 3, "d")], [3, 3])
    expect(second.sinter("left", "right"), {"b", 3})
    expect(second.srem("left", "b"), 1)
    expect(third.smembers("left"), {"a", 3})
    expect(third.sunion("left", "right"), {"a", "b", 3, "d"})


@trial
def django_cacheops_invalidates_queries():
    class Product(models.Model):
        shelf = models.IntegerField()
        price = models.IntegerField()

    def prices():
        return [Product.objects.get(shelf=shelf).price for shelf in range(3)]

    with connection.schema_editor() as editor:
        editor.create_model(Product)
    products = [Product.objects.create(shelf=shelf, price=10) for shelf in range(3)]
    expect(prices(), [10, 10, 10])
    # A bulk update invalidates nothing, so an old price shows that a query is still cached.
    Product.objects.update(price=20)
    products[1].price = 30
    products[1].save()
    expect(prices(), [10, 30, 10])


@trial
def pyrate_limiter_loads_its_script_once():
    nodes = [redis.from_url(url) for url in URLS]
    bucket = pyrate_limiter.RedisBucket.init([pyrate_limiter.Rate(4, 60_000)], nodes[0], "bucket")
    for hit in range(6):
        # A load balancer may send each new connection to another node.
        bucket.redis = nodes[hit % 3]
        expect(bucket.put(pyrate_limiter.RateItem("ada", bucket.now())), hit < 4)
    expect([bucket.leak(bucket.now() + 120_000), bucket.count()], [4, 0])


print(f"1..{len(TRIALS)}")
for number, function in enumerate(TRIALS, 1):
    redis.from_url(URLS[0]).flushall()
    try:
        asyncio.run(function()) if inspect.iscoroutinefunction(function) else function()
        print(f"ok {number} {function.__name__}")
    except (AssertionError, redis.RedisError):
        print(f"not ok {number} {function.__name__}\n{traceback.format_exc()}")
