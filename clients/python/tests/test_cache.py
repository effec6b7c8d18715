"""Runs against three nodes, whose addresses `cargo xtask clients` sets. A second `Cache` stands for another process."""

import asyncio
import os
import pickle
import socket
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from threading import Event, Semaphore
from typing import Any, NoReturn

import pytest
import redis
import redis.asyncio

import larder_cache
from larder_cache import AsyncCache, Cache

URLS = os.environ["LARDER_URLS"].split()
CLUSTER_URL = os.environ["LARDER_CLUSTER_URL"]
WAIT_MAX = 30


class Watched(Cache):
    """Tells when a caller begins to wait, so that a test can release a load after that."""

    def __init__(self, url: str, waiting: Semaphore) -> None:
        super().__init__(redis.Redis.from_url(url))
        self.waiting, self.has_polled = waiting, False

    async def _wait(self, latch: Any, seconds: float) -> None:
        self.waiting.release()
        await super()._wait(latch, seconds)

    async def _sleep(self, seconds: float) -> None:
        if not self.has_polled:
            self.has_polled = True
            self.waiting.release()
        await super()._sleep(seconds)


class SlowLoad:
    def __init__(self, result: Any) -> None:
        self.result, self.calls, self.started, self.may_end = result, 0, Event(), Event()

    def __call__(self) -> Any:
        self.calls += 1
        self.started.set()
        assert self.may_end.wait(WAIT_MAX)
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


def no_load() -> NoReturn:
    raise AssertionError("the key should be cached")


def cache_at(node: int, **options: Any) -> Cache:
    return Cache(redis.Redis.from_url(URLS[node]), **options)


def await_waiters(waiting: Semaphore, count: int) -> None:
    assert all(waiting.acquire(timeout=WAIT_MAX) for _ in range(count))


@pytest.fixture
def key() -> str:
    return str(uuid.uuid4())


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(100) as pool:
        yield pool


@pytest.fixture
def closed_url() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"redis://127.0.0.1:{reserved.getsockname()[1]}"


def test_callers_of_three_nodes_cause_one_load(key: str, threads: ThreadPoolExecutor) -> None:
    load, waiting = SlowLoad({"id": 1}), Semaphore(0)
    caches = [Watched(url, waiting) for url in URLS]
    results = [threads.submit(caches[caller % 3].get_or_load, key, load) for caller in range(99)]
    await_waiters(waiting, 98)
    load.may_end.set()
    assert [result.result() for result in results] == [{"id": 1}] * 99
    assert load.calls == 1
    assert len({id(result.result()) for result in results}) == 99


@pytest.mark.parametrize("old", ["old", None])
@pytest.mark.parametrize("by", ["keys", "tags"])
def test_caller_after_an_invalidation_gets_no_earlier_load(
    key: str, threads: ThreadPoolExecutor, by: str, old: str | None
) -> None:
    load, waiting = SlowLoad(old), Semaphore(0)
    cache = Watched(URLS[0], waiting)
    early = threads.submit(cache.get_or_load, key, load, tags=[key])
    assert load.started.wait(WAIT_MAX)
    cache_at(1).invalidate(**{by: [key]})
    late = threads.submit(cache.get_or_load, key, lambda: "new")
    await_waiters(waiting, 1)
    load.may_end.set()
    assert (early.result(), late.result()) == (old, "new")
    assert cache_at(2).get_or_load(key, no_load) == "new"


def test_failure_is_shared_in_its_process_and_another_loads(key: str, threads: ThreadPoolExecutor) -> None:
    load, waiting = SlowLoad(LookupError("down")), Semaphore(0)
    cache = Watched(URLS[0], waiting)
    local = [threads.submit(cache.get_or_load, key, load, timeout=60) for _ in range(10)]
    assert load.started.wait(WAIT_MAX)
    remote = threads.submit(Watched(URLS[1], waiting).get_or_load, key, lambda: "next")
    await_waiters(waiting, 10)
    load.may_end.set()
    assert [result.exception() for result in local] == [load.result] * 10
    assert (remote.result(), load.calls) == ("next", 1)
    assert cache.get_or_load(key, no_load) == "next"


@pytest.mark.parametrize("is_local", [True, False])
def test_hung_load_is_replaced_after_its_timeout(key: str, threads: ThreadPoolExecutor, is_local: bool) -> None:
    load, cache = SlowLoad("late"), cache_at(0)
    hung = threads.submit(cache.get_or_load, key, load, timeout=0.2)
    assert load.started.wait(WAIT_MAX)
    assert (cache if is_local else cache_at(1)).get_or_load(key, lambda: "next") == "next"
    load.may_end.set()
    assert (hung.result(), cache.get_or_load(key, no_load)) == ("late", "next")


def test_unreachable_cluster_shares_a_logged_load(
    key: str, threads: ThreadPoolExecutor, closed_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    load, waiting = SlowLoad([1]), Semaphore(0)
    cache = Watched(closed_url, waiting)
    results = [threads.submit(cache.get_or_load, key, load, timeout=60) for _ in range(10)]
    await_waiters(waiting, 9)
    load.may_end.set()
    assert ([result.result() for result in results], load.calls) == ([[1]] * 10, 1)
    assert caplog.text.count("without caching") == 1


def test_invalidate_repeats_and_then_raises(closed_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(larder_cache, "_INVALIDATE_TIME", 1.0)
    cache = Watched(closed_url, Semaphore(0))
    with pytest.raises(redis.ConnectionError):
        cache.invalidate(keys=["k"])
    assert cache.has_polled


def test_miss_returns_what_a_hit_does(key: str) -> None:
    cache = Cache(redis.Redis.from_url(URLS[0], decode_responses=True, protocol=3))
    for load in (lambda: {1: ("é", 2.5)}, no_load):
        assert cache.get_or_load(key, load, ttl=70) == {"1": ["é", 2.5]}
    plain = redis.Redis.from_url(URLS[1])
    assert plain.get(key) == '{"1":["é",2.5]}'.encode()
    assert 0 < plain.ttl(key) <= 70


@pytest.mark.parametrize("value", [None, False, 0, "", []])
def test_not_found_and_empty_values_are_cached_until_their_tag_is_invalidated(key: str, value: Any) -> None:
    for node, load in enumerate([lambda: value, no_load]):
        assert cache_at(node).get_or_load(key, load, tags=[key]) == value
    cache_at(2).invalidate(tags=[key])
    assert cache_at(1).get_or_load(key, lambda: "new") == "new"


@pytest.mark.parametrize(
    ("load", "options", "error"),
    [
        (lambda: date(2020, 1, 1), {}, TypeError),
        (lambda: float("nan"), {}, ValueError),
        (no_load, {"tags": "team"}, TypeError),
        (no_load, {"ttl": 0}, ValueError),
        (no_load, {"timeout": 61}, ValueError),
        (lambda: 1, {"tags": [""]}, redis.ResponseError),
    ],
)
def test_mistake_raises_and_frees_the_key(
    key: str, load: Callable[[], Any], options: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        cache_at(0).get_or_load(key, load, **{"timeout": 60, **options})
    assert redis.Redis.from_url(URLS[1], protocol=2).execute_command("LARDER.FETCH", key, 1)[0] == b"ticket"


def test_codec_and_a_value_that_is_too_large(key: str, caplog: pytest.LogCaptureFixture) -> None:
    cache = cache_at(0, codec=pickle)
    assert len(cache.get_or_load(key, lambda: bytes(2 << 20))) == 2 << 20
    assert "too-large" in caplog.text
    for load in (lambda: date(2020, 1, 1), no_load):
        assert cache.get_or_load(key, load) == date(2020, 1, 1)


@pytest.mark.parametrize("password", ["", "wrong", "reader-0123456789abcdef0123456789abcdef"])
def test_refused_token_raises(key: str, password: str) -> None:
    cache = Cache(redis.Redis.from_url(f"redis://:{password}@{URLS[0].split('@')[1]}"))
    with pytest.raises(redis.RedisError):
        cache.get_or_load(key, no_load)
    with pytest.raises(redis.RedisError):
        cache.invalidate(keys=[key])


def test_cluster_client_and_many_keys(key: str) -> None:
    cache, keys = Cache(redis.RedisCluster.from_url(CLUSTER_URL)), [f"{key}:{number}" for number in range(2500)]
    for value in ("old", "new"):
        for load in (lambda value=value: value, no_load):
            assert {cache.get_or_load(name, load) for name in keys[::100]} == {value}
        cache.invalidate(keys=keys)


def test_frozen_node_is_tried_twice_at_most(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(larder_cache, "_SOCKET_TIMEOUT", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = redis.Redis("127.0.0.1", silent.getsockname()[1], socket_timeout=None)
        assert Cache(client).get_or_load(key, lambda: 1) == 1
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            for _ in range(3):
                silent.accept()[0].close()


def test_tasks_share_a_load_and_survive_the_cancellation_of_its_caller(key: str) -> None:
    async def run() -> None:
        started, calls = asyncio.Event(), []

        async def load() -> str:
            calls.append(None)
            started.set()
            if len(calls) == 1:
                await asyncio.Event().wait()
            return "value"

        async with redis.asyncio.Redis.from_url(URLS[0]) as client:
            cache = AsyncCache(client, timeout=60)
            first, *others = [asyncio.create_task(cache.get_or_load(key, load)) for _ in range(20)]
            await started.wait()
            first.cancel()
            assert await asyncio.wait_for(asyncio.gather(*others), WAIT_MAX) == ["value"] * 19
            assert len(calls) == 2
            await cache.invalidate(keys=[key])
            assert await client.get(key) is None

    asyncio.run(run())


def test_full_connection_pool_causes_no_load(key: str) -> None:
    keys = [f"{key}:{number}" for number in range(50)]

    async def load() -> int:
        return 1

    async def run() -> None:
        async with redis.asyncio.Redis.from_url(URLS[0], max_connections=5) as client:
            cache = AsyncCache(client)
            for loader in (load, no_load):
                assert await asyncio.gather(*(cache.get_or_load(name, loader) for name in keys)) == [1] * 50

    asyncio.run(run())


def test_refused_token_raises_through_a_cluster_client(key: str) -> None:
    async def run() -> None:
        client = redis.asyncio.RedisCluster.from_url(f"redis://:wrong@{CLUSTER_URL.split('@')[1]}")
        with pytest.raises(redis.exceptions.RedisClusterException):
            await AsyncCache(client).get_or_load(key, no_load)

    asyncio.run(run())
