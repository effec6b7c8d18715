"""Tests what `AsyncCache` adds: cancellation and event loops."""

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis
import redis.asyncio
from support import CLUSTER_URL, URLS, WAIT_MAX, await_disconnect, cache_at, connections_named, is_free, no_load

from larder_cache import AsyncCache
from larder_cache._runtime import Tasks

# More turns of the event loop than it takes to send a command.
STEPS = range(1, 12)


def plain_client(**options: Any) -> Any:
    return redis.asyncio.Redis.from_url(URLS[0], **options)


def cluster_client(**options: Any) -> Any:
    return redis.asyncio.RedisCluster.from_url(CLUSTER_URL, socket_timeout=5, **options)


async def one() -> int:
    return 1


async def hang() -> None:
    await asyncio.Event().wait()


async def start(cache: AsyncCache, work: Any, steps: int) -> asyncio.Task[Any]:
    await cache.get_or_load("connected", one)
    task = asyncio.create_task(work)
    for _ in range(steps):
        await asyncio.sleep(0)
    return task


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


def test_refused_token_raises_through_a_cluster_client(key: str) -> None:
    async def run() -> None:
        client = redis.asyncio.RedisCluster.from_url(f"redis://:wrong@{CLUSTER_URL.split('@')[1]}", socket_timeout=5)
        with pytest.raises(redis.exceptions.RedisClusterException):
            await AsyncCache(client).get_or_load(key, no_load)

    asyncio.run(run())


@pytest.mark.parametrize("steps", STEPS)
@pytest.mark.parametrize("connect", [plain_client, cluster_client])
def test_cancelled_task_leaves_no_ticket(key: str, connect: Callable[[], Any], steps: int) -> None:
    async def run() -> None:
        async with connect() as client:
            cache = AsyncCache(client, timeout=60)
            task = await start(cache, cache.get_or_load(key, hang), steps)
            task.cancel()
            assert await cache.get_or_load(key, one, timeout=WAIT_MAX / 4) == 1
            assert task.cancelled()
            assert await client.get(key) == b"1"

    asyncio.run(run())


@pytest.mark.parametrize("steps", STEPS)
def test_end_of_the_event_loop_leaves_no_ticket_and_no_connection(key: str, steps: int) -> None:
    cache = AsyncCache(plain_client(client_name=key), timeout=60)
    asyncio.run(start(cache, cache.get_or_load(key, hang), steps))
    assert is_free(key)
    await_disconnect(key)


def test_cancelled_task_still_invalidates(key: str) -> None:
    async def run() -> None:
        async with AsyncCache(plain_client()) as cache:
            task = asyncio.create_task(cache.invalidate(keys=[key]))
            await asyncio.sleep(0)
            task.cancel()

    cache_at(0).get_or_load(key, lambda: "old")
    asyncio.run(run())
    assert is_free(key)


def test_one_cache_serves_event_loops_in_turn_and_at_once(key: str, threads: ThreadPoolExecutor) -> None:
    cache = AsyncCache(plain_client(), timeout=60)

    def get(name: str) -> Any:
        return asyncio.run(cache.get_or_load(name, one))

    assert [get(f"{key}:{number}") for number in range(3)] == [1] * 3
    assert list(threads.map(get, [key] * 20)) == [1] * 20


def test_cluster_client_refuses_a_second_event_loop_before_it_takes_a_ticket(key: str) -> None:
    client = cluster_client()
    cache = AsyncCache(client, timeout=60)

    async def first() -> None:
        async with client:
            await cache.get_or_load("connected", one)

    asyncio.run(first())
    with pytest.raises(RuntimeError, match="in each loop"):
        asyncio.run(cache.get_or_load(key, one))
    assert is_free(key)


@pytest.mark.parametrize("steps", STEPS)
def test_close_frees_the_key_and_the_connections(key: str, steps: int) -> None:
    async def run() -> None:
        async with AsyncCache(plain_client(client_name=key), timeout=60) as cache:
            task = await start(cache, cache.get_or_load(key, hang), steps)
            assert connections_named(key) == 1
        assert is_free(key)
        await_disconnect(key)
        with pytest.raises(RuntimeError, match="closed"):
            await cache.get_or_load(key, one)
        task.cancel()

    asyncio.run(run())


@pytest.mark.parametrize("connect", [plain_client, cluster_client])
def test_burst_queues_for_connections_without_polling(
    key: str, connect: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [f"{key}:{number}" for number in range(50)]
    monkeypatch.setattr(Tasks, "sleep", lambda *_: pytest.fail("a caller polls"))

    async def run() -> None:
        async with connect(max_connections=5) as client:
            cache = AsyncCache(client)
            for loader in (one, no_load):
                assert await asyncio.gather(*(cache.get_or_load(name, loader) for name in keys)) == [1] * 50

    asyncio.run(run())


def test_cluster_client_syncs_with_its_first_command() -> None:
    async def run() -> None:
        async with cluster_client() as client:
            assert await AsyncCache(client).sync() is None

    asyncio.run(run())


@pytest.mark.parametrize("by", ["keys", "tags"])
def test_cluster_client_invalidates_with_its_first_command(key: str, by: str) -> None:
    async def run() -> None:
        client = cluster_client()
        await AsyncCache(client).invalidate(**{by: [key]})
        async with client:
            assert await client.get(key) is None

    cache_at(0).get_or_load(key, lambda: "old", tags=[key])
    asyncio.run(run())


def test_frozen_node_times_out(key: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = redis.asyncio.Redis(host="127.0.0.1", port=silent.getsockname()[1], socket_timeout=0.1)
        assert asyncio.run(AsyncCache(client).get_or_load(key, one)) == 1
