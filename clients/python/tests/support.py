"""The tests run against three nodes, whose addresses `cargo xtask clients` sets."""

import os
import time
from threading import Event, Semaphore, get_ident
from typing import Any, NoReturn

import redis

from larder_cache import Cache

URLS = os.environ["LARDER_URLS"].split()
CLUSTER_URL = os.environ["LARDER_CLUSTER_URL"]
WAIT_MAX = 30


class Waiters:
    """Tells when threads begin to wait, so that a test can release a load after that."""

    def __init__(self) -> None:
        self.threads: set[int] = set()
        self._arrivals = Semaphore(0)

    def note_arrival(self) -> None:
        if get_ident() not in self.threads:
            self.threads.add(get_ident())
            self._arrivals.release()

    def expect(self, count: int) -> None:
        assert all(self._arrivals.acquire(timeout=WAIT_MAX) for _ in range(count))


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


def is_free(key: str) -> bool:
    """Returns whether `key` has neither a value nor an open ticket."""
    with redis.Redis.from_url(URLS[1], protocol=2) as client:
        reply = client.execute_command("LARDER.FETCH", key, 1)
    return isinstance(reply, list) and reply[0] == b"ticket"


def connections_named(name: str) -> int:
    with redis.Redis.from_url(URLS[0]) as client:
        return sum(connection["name"] == name for connection in client.client_list())


def await_disconnect(name: str) -> None:
    deadline = time.monotonic() + WAIT_MAX
    while connections_named(name):
        assert time.monotonic() < deadline
