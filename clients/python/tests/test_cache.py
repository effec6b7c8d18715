"""Tests `Cache`. A second `Cache` stands for another process."""

import multiprocessing
import pickle
import socket
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import date
from threading import Barrier
from typing import Any
from uuid import uuid4

import pytest
import redis
from support import (
    CLUSTER_URL,
    URLS,
    WAIT_MAX,
    SlowLoad,
    Waiters,
    await_disconnect,
    cache_at,
    connections_named,
    is_free,
    no_load,
)

from larder_cache import Cache


def test_callers_of_three_nodes_cause_one_load(key: str, threads: ThreadPoolExecutor, waiters: Waiters) -> None:
    load = SlowLoad({"id": 1})
    caches = [cache_at(node) for node in range(3)]
    results = [threads.submit(caches[caller % 3].get_or_load, key, load) for caller in range(99)]
    waiters.expect(98)
    load.may_end.set()
    assert [result.result() for result in results] == [{"id": 1}] * 99
    assert load.calls == 1
    assert len({id(result.result()) for result in results}) == 99


@pytest.mark.parametrize("old", ["old", None])
@pytest.mark.parametrize("by", ["keys", "tags"])
def test_caller_after_an_invalidation_gets_no_earlier_load(
    key: str, threads: ThreadPoolExecutor, waiters: Waiters, by: str, old: str | None
) -> None:
    load = SlowLoad(old)
    cache = cache_at(0)
    early = threads.submit(cache.get_or_load, key, load, tags=[key])
    assert load.started.wait(WAIT_MAX)
    cache_at(1).invalidate(**{by: [key]})
    late = threads.submit(cache.get_or_load, key, lambda: "new")
    waiters.expect(1)
    load.may_end.set()
    assert (early.result(), late.result()) == (old, "new")
    assert cache_at(2).get_or_load(key, no_load) == "new"


def test_failure_is_shared_in_its_process_and_another_loads(
    key: str, threads: ThreadPoolExecutor, waiters: Waiters
) -> None:
    load = SlowLoad(LookupError("down"))
    cache = cache_at(0)
    local = [threads.submit(cache.get_or_load, key, load, timeout=60) for _ in range(10)]
    assert load.started.wait(WAIT_MAX)
    remote = threads.submit(cache_at(1).get_or_load, key, lambda: "next")
    waiters.expect(10)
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
    key: str, threads: ThreadPoolExecutor, waiters: Waiters, closed_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    load = SlowLoad([1])
    cache = Cache(redis.Redis.from_url(closed_url))
    results = [threads.submit(cache.get_or_load, key, load, timeout=60) for _ in range(10)]
    waiters.expect(9)
    load.may_end.set()
    assert ([result.result() for result in results], load.calls) == ([[1]] * 10, 1)
    assert caplog.text.count("without caching") == 1


@pytest.mark.parametrize("call", [lambda cache: cache.invalidate(keys=["k"]), Cache.sync], ids=["invalidate", "sync"])
def test_call_after_a_commit_repeats_and_then_raises(
    call: Callable[[Cache], None], closed_url: str, waiters: Waiters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("larder_cache._session._REPEAT_TIME", 1.0)
    cache = Cache(redis.Redis.from_url(closed_url))
    with pytest.raises(redis.ConnectionError):
        call(cache)
    assert waiters.threads


def test_caller_after_a_sync_gets_no_earlier_load(key: str, threads: ThreadPoolExecutor, closed_url: str) -> None:
    cache_at(0).sync()
    load, cache = SlowLoad("old"), Cache(redis.Redis.from_url(closed_url))
    early = threads.submit(cache.get_or_load, key, load)
    assert load.started.wait(WAIT_MAX)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(redis.ConnectionError):
        patch.setattr("larder_cache._session._REPEAT_TIME", 0)
        cache.sync()
    assert cache.get_or_load(key, lambda: "new") == "new"
    load.may_end.set()
    assert early.result() == "old"


def test_miss_returns_what_a_hit_does(key: str) -> None:
    cache = Cache(redis.Redis.from_url(URLS[0], decode_responses=True, protocol=3))
    for load in (lambda: {"1": ["é", 2.5]}, no_load):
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
        (lambda: 1, {"tags": [uuid4()]}, redis.DataError),
        (lambda: 1, {"tags": ["\ud800"]}, UnicodeEncodeError),
    ],
)
def test_mistake_raises_and_frees_the_key(
    key: str, load: Callable[[], Any], options: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        cache_at(0).get_or_load(key, load, **{"timeout": 60, **options})
    assert is_free(key)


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
    cache, keys = (
        Cache(redis.RedisCluster.from_url(CLUSTER_URL, socket_timeout=5)),
        [f"{key}:{number}" for number in range(2500)],
    )
    for value in ("old", "new"):
        for load in (lambda value=value: value, no_load):
            assert {cache.get_or_load(name, load) for name in keys[::100]} == {value}
        cache.invalidate(keys=keys)


def test_frozen_node_is_tried_twice_at_most(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("larder_cache._connection._SOCKET_TIMEOUT", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = redis.Redis("127.0.0.1", silent.getsockname()[1], socket_timeout=None)
        assert Cache(client).get_or_load(key, lambda: 1) == 1
        silent.setblocking(False)
        with pytest.raises(BlockingIOError):
            for _ in range(3):
                silent.accept()[0].close()


def test_cluster_client_invalidates_a_tag(key: str) -> None:
    cache = Cache(redis.RedisCluster.from_url(CLUSTER_URL, socket_timeout=5))
    for value in ("old", "new"):
        assert cache.get_or_load(key, lambda value=value: value, tags=[key]) == value
        cache.invalidate(tags=[key])


@pytest.mark.parametrize(
    ("value", "tag"),
    [(None, "unrelated"), ("outdated", "own"), ("x" * (1 << 20), None)],
    ids=["missing", "changing", "large"],
)
def test_waiters_do_not_load_in_turn_if_nothing_can_be_cached(
    key: str,
    threads: ThreadPoolExecutor,
    waiters: Waiters,
    value: str | None,
    tag: str | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # On a busy machine, the waiters may need more than a second.
    monkeypatch.setattr("larder_cache._session._RETRY_LINGER", 60.0)
    first, together, turns = SlowLoad(None), Barrier(8, timeout=WAIT_MAX), iter(range(10))

    def load() -> str | None:
        turn = next(turns)
        if turn == 0:
            first()
        elif turn >= 2:
            together.wait()
        if tag:
            cache_at(0).invalidate(tags=[tag])
        return value

    results = [threads.submit(cache_at(n % 3, timeout=60).get_or_load, key, load, tags=["own"]) for n in range(10)]
    waiters.expect(9)
    first.may_end.set()
    assert [result.result() for result in results] == [value] * 10


def load_as_waiter(
    key: str,
    threads: ThreadPoolExecutor,
    waiters: Waiters,
    load: Callable[[], Any],
    cache: Cache | None = None,
    **options: Any,
) -> Future[Any]:
    """Runs `load` in a caller that has waited for another process, whose load has failed."""
    first = SlowLoad(LookupError("down"))
    failed = threads.submit(cache_at(0, timeout=60).get_or_load, key, first)
    assert first.started.wait(WAIT_MAX)
    result = threads.submit((cache or cache_at(1, timeout=60)).get_or_load, key, load, **options)
    waiters.expect(1)
    first.may_end.set()
    assert failed.exception() is first.result
    return result


@pytest.mark.parametrize("value", [None, "found"])
def test_stored_result_leaves_no_retry_ticket(
    key: str, threads: ThreadPoolExecutor, waiters: Waiters, value: str | None
) -> None:
    assert load_as_waiter(key, threads, waiters, lambda: value).result() == value
    assert is_free(f"{key}:larder-retry")


def test_rejected_fill_leaves_no_ticket(key: str, threads: ThreadPoolExecutor, waiters: Waiters) -> None:
    with pytest.raises(redis.DataError):
        load_as_waiter(key, threads, waiters, lambda: 1, tags=[uuid4()]).result()
    assert is_free(key)
    assert is_free(f"{key}:larder-retry")


def test_retry_ticket_of_a_refused_result_does_not_last_for_the_timeout(
    key: str, threads: ThreadPoolExecutor, waiters: Waiters
) -> None:
    assert load_as_waiter(key, threads, waiters, lambda: cache_at(2).invalidate(keys=[key])).result() is None
    deadline = time.monotonic() + WAIT_MAX
    while not is_free(f"{key}:larder-retry"):
        assert time.monotonic() < deadline


def test_waiter_returns_its_value_if_the_cache_is_closed_during_its_load(
    key: str, threads: ThreadPoolExecutor, waiters: Waiters
) -> None:
    cache = cache_at(1, timeout=60)

    def load() -> str:
        cache.close()
        return "late"

    assert load_as_waiter(key, threads, waiters, load, cache).result() == "late"
    assert is_free(f"{key}:larder-retry")


def test_failing_database_gets_one_query_at_a_time(key: str, threads: ThreadPoolExecutor, waiters: Waiters) -> None:
    failing = SlowLoad(LookupError("down"))

    def load() -> None:
        assert not is_free(key)
        failing()

    results = [threads.submit(cache_at(n % 3, timeout=60).get_or_load, key, load) for n in range(6)]
    waiters.expect(5)
    failing.may_end.set()
    assert [result.exception() for result in results] == [failing.result] * 6


def test_forked_child_neither_waits_for_its_parents_load_nor_returns_its_ticket(
    key: str, threads: ThreadPoolExecutor
) -> None:
    keys, cache = [key, f"{key}:other"], cache_at(0, timeout=60)
    loads = [SlowLoad("parent") for _ in keys]
    results = [threads.submit(cache.get_or_load, name, load) for name, load in zip(keys, loads, strict=True)]
    assert all(load.started.wait(WAIT_MAX) for load in loads)
    redis.Redis.from_url(URLS[0]).set(key, '"stored"')

    def in_child() -> None:
        assert cache.get_or_load(key, no_load) == "stored"
        cache.close()

    child = multiprocessing.get_context("fork").Process(target=in_child, daemon=True)
    child.start()
    child.join(WAIT_MAX / 2)
    for load in loads:
        load.may_end.set()
    assert (child.exitcode, [result.result() for result in results]) == (0, ["parent"] * 2)
    assert cache.get_or_load(keys[1], no_load) == "parent"


def test_close_frees_the_keys_and_the_connections(key: str, threads: ThreadPoolExecutor) -> None:
    load, client = SlowLoad("late"), redis.Redis.from_url(URLS[0], client_name=key)
    with Cache(client, timeout=60) as cache:
        running = threads.submit(cache.get_or_load, key, load)
        assert load.started.wait(WAIT_MAX)
        assert connections_named(key) == 1
    assert is_free(key)
    load.may_end.set()
    assert running.result() == "late"
    await_disconnect(key)
    assert client.get(key) is None
    for call in (lambda: cache.get_or_load(key, no_load), lambda: cache.invalidate(keys=[key])):
        with pytest.raises(RuntimeError, match="closed"):
            call()
    cache.close()
