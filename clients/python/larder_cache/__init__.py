"""Loads each missing key once for all processes that share a Larder cluster.

`Cache` wraps a redis-py client, and `AsyncCache` one from `redis.asyncio`. The logic is written once, as coroutines.
Those of `Cache` block instead of suspending, so they need no event loop.
"""

import asyncio
import inspect
import json
import logging
import math
import random
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from threading import Lock
from typing import Any, Protocol, TypeVar

import redis
import redis.asyncio
import redis.asyncio.retry
import redis.retry
from redis import exceptions
from redis.backoff import NoBackoff
from redis.client import NEVER_DECODE

__all__ = ["AsyncCache", "Cache", "Codec"]

_log = logging.getLogger(__name__)

_T = TypeVar("_T")
_Seconds = float | timedelta
_Word = str | bytes | int

# Larder's limits for the time of a ticket and for the keys of one command.
_TIMEOUT_MAX = 60.0
_INVALIDATED_MAX = 1000

# How long `invalidate` repeats a command.
_INVALIDATE_TIME = 10.0

# For a client that has no socket timeout. This is the default since redis-py 8.
_SOCKET_TIMEOUT = 5.0

# A pause is a quarter of the time waited so far, within these limits.
_PAUSE_MIN = 0.005
_PAUSE_MAX = 0.1

# In multiples of the timeout: how long a caller waits for other processes, and for the callers of its own.
_REMOTE_WAIT = 2
_LOCAL_WAIT = 4

# The replies that describe the state of the cluster, and no mistake of the caller.
_RETRYABLE = re.compile(r"(ERR )?(timed-out|indeterminate|overloaded|owner-unreachable|no-authority|draining):")


class Codec(Protocol):
    """Converts values to bytes and back. The modules `pickle` and `orjson` are codecs."""

    def dumps(self, value: Any, /) -> bytes: ...

    def loads(self, data: bytes, /) -> Any: ...


class _Json:
    def dumps(self, value: Any, /) -> bytes:
        return json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()

    def loads(self, data: bytes, /) -> Any:
        return json.loads(data)


@dataclass(slots=True)
class _Loaded:
    """An encoded value, or `None` for "not found"."""

    data: bytes | None
    # No invalidation that ended before this time applies to the value, so it serves callers that had started by then.
    valid_at: float


class _Flight:
    """One caller's attempt to get a key, for which the other callers in this process wait."""

    __slots__ = ("ended", "expires_at", "outcome")

    def __init__(self, ended: Any, expires_at: float) -> None:
        self.ended = ended
        self.expires_at = expires_at
        # It stays `None` if the caller is cancelled.
        self.outcome: _Loaded | Exception | None = None


class _Client(ABC):
    def __init__(self, client: Any, codec: Codec | None, timeout: _Seconds) -> None:
        self._redis = client
        self._codec = codec or _Json()
        self._timeout = _check_timeout(timeout)
        self._flights: dict[str | bytes, _Flight] = {}

    @abstractmethod
    async def _send(self, *words: _Word, **options: Any) -> Any: ...

    @abstractmethod
    async def _call(self, load: Callable[[], Any]) -> Any: ...

    @abstractmethod
    async def _sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def _new_latch(self) -> Any: ...

    @abstractmethod
    def _open(self, latch: Any) -> None: ...

    @abstractmethod
    async def _wait(self, latch: Any, seconds: float) -> None: ...

    async def _get_or_load(
        self,
        key: str | bytes,
        load: Callable[[], Any],
        ttl: _Seconds | None,
        tags: Iterable[str],
        timeout: _Seconds | None,
    ) -> Any:
        seconds = self._timeout if timeout is None else _check_timeout(timeout)
        now = started_at = time.monotonic()
        deadline = started_at + _LOCAL_WAIT * seconds
        while now < deadline:
            own = _Flight(self._new_latch(), now + seconds)
            flight = self._flights.setdefault(key, own)
            if flight is own or flight.expires_at <= now:
                self._flights[key] = flight = own
                try:
                    own.outcome = await self._fetch(key, load, ttl, tags, seconds)
                except Exception as error:
                    own.outcome = error
                finally:
                    if self._flights.get(key) is own:
                        self._flights.pop(key, None)
                    self._open(own.ended)
            else:
                # A caller gives up on a slow load only once, or loads that outlast their tickets would serve nobody.
                await self._wait(flight.ended, (flight.expires_at if now == started_at else deadline) - now)
            if isinstance(flight.outcome, Exception):
                raise flight.outcome
            if flight.outcome and flight.outcome.valid_at >= started_at:
                return None if flight.outcome.data is None else self._codec.loads(flight.outcome.data)
            now = time.monotonic()
        raise TimeoutError(f"another caller was still loading {key!r} after {_LOCAL_WAIT * seconds:g} s")

    async def _fetch(
        self, key: str | bytes, load: Callable[[], Any], ttl: _Seconds | None, tags: Iterable[str], timeout: float
    ) -> _Loaded:
        """Asks for the key until Larder has a value or a ticket."""
        asked_at = started_at = time.monotonic()
        while asked_at < started_at + _REMOTE_WAIT * timeout:
            try:
                reply = await self._request("LARDER.FETCH", key, b"%d" % (timeout * 1000), **{NEVER_DECODE: True})
            except Exception as error:
                if not _is_retryable(error):
                    raise
                _log.warning("loading %r without caching it, because Larder is unavailable: %s", key, error)
                return _Loaded(await self._load(load), math.inf)
            if not isinstance(reply, list):
                return _Loaded(reply, asked_at)
            if reply[0] == b"ticket":
                return await self._fill(key, reply[1], load, ttl, tags, asked_at)
            await self._sleep(_pause(asked_at - started_at))
            asked_at = time.monotonic()
        _log.warning("loading %r without caching it, because other processes take too long to load it", key)
        return _Loaded(await self._load(load), asked_at)

    async def _fill(
        self,
        key: str | bytes,
        ticket: bytes,
        load: Callable[[], Any],
        ttl: _Seconds | None,
        tags: Iterable[str],
        issued_at: float,
    ) -> _Loaded:
        try:
            options = _fill_options(ttl, tags)
            data = await self._load(load)
        except BaseException:
            await self._return_ticket("LARDER.ABANDON", key, ticket)
            raise
        sent_at = time.monotonic()
        if data is None:
            is_stored = await self._return_ticket("LARDER.NOTFOUND", key, ticket)
        else:
            is_stored = await self._return_ticket("LARDER.FILL", key, ticket, data, *options)
        return _Loaded(data, sent_at if is_stored else issued_at)

    async def _request(self, *words: _Word, **options: Any) -> Any:
        """Sends a command. A full connection pool says nothing about Larder, so this waits for a connection."""
        waited = 0.0
        while True:
            try:
                return await self._send(*words, **options)
            except exceptions.ConnectionError as error:
                is_full = isinstance(error, exceptions.MaxConnectionsError) or str(error) == "Too many connections"
                if not is_full or waited >= self._timeout:
                    raise
            pause = _pause(waited)
            await self._sleep(pause)
            waited += pause

    async def _load(self, load: Callable[[], Any]) -> bytes | None:
        value = await self._call(load)
        return None if value is None else self._codec.dumps(value)

    async def _return_ticket(self, command: str, key: str | bytes, *words: _Word) -> bool:
        """Returns whether Larder has stored the result. The caller has its own either way."""
        try:
            return bool(await self._request(command, key, *words) == 1)
        except Exception as error:
            is_full = isinstance(error, exceptions.OutOfMemoryError) or "too-large:" in str(error)
            if not (is_full or _is_retryable(error)):
                raise
            _log.warning("%s failed, so %r is not cached: %s", command, key, error)
            return False

    async def _invalidate(self, keys: Iterable[str | bytes], tags: Iterable[str]) -> None:
        keys, tags = _as_list(keys, "keys"), _as_list(tags, "tags")
        # A load without a ticket can't learn of the invalidation, so later callers must not share it.
        if tags:
            self._flights.clear()
        for key in keys:
            self._flights.pop(key, None)
        names = [("KEY", key) for key in keys] + [("TAG", tag) for tag in tags]
        for start in range(0, len(names), _INVALIDATED_MAX):
            await self._invalidate_part([word for name in names[start : start + _INVALIDATED_MAX] for word in name])

    async def _invalidate_part(self, words: list[str | bytes]) -> None:
        is_cluster = isinstance(self._redis, redis.RedisCluster | redis.asyncio.RedisCluster)
        options = {"target_nodes": self._redis.RANDOM} if is_cluster else {}
        started_at = time.monotonic()
        while True:
            try:
                await self._send("LARDER.INVALIDATE", *words, **options)
                return
            except Exception as error:
                waited = time.monotonic() - started_at
                if not _is_retryable(error) or waited >= _INVALIDATE_TIME:
                    raise
            await self._sleep(_pause(waited))


class Cache(_Client):
    """A cache for threads. Create one for the process, because only callers of the same object share a load."""

    def __init__(
        self, client: redis.Redis | redis.RedisCluster, *, codec: Codec | None = None, timeout: _Seconds = 10
    ) -> None:
        if isinstance(client, redis.asyncio.Redis | redis.asyncio.RedisCluster):
            raise TypeError("a client from redis.asyncio needs AsyncCache")
        super().__init__(_with_limits(client, redis.retry.Retry), codec, timeout)

    def get_or_load(
        self,
        key: str | bytes,
        load: Callable[[], Any],
        *,
        ttl: _Seconds | None = None,
        tags: Iterable[str] = (),
        timeout: _Seconds | None = None,
    ) -> Any:
        """Returns the cached value of `key`. On a miss, one caller in the cluster runs `load`, and the others wait.

        `load` returns `None` if the key does not exist. Its result is cached only if it comes within `timeout`, and
        neither the key nor one of `tags` has been invalidated meanwhile. Times are in seconds.
        """
        return _run(self._get_or_load(key, load, ttl, tags, timeout))

    def invalidate(self, *, keys: Iterable[str | bytes] = (), tags: Iterable[str] = ()) -> None:
        """Removes `keys` and the values with one of `tags`, and cancels their loads. Call it after the commit."""
        _run(self._invalidate(keys, tags))

    async def _send(self, *words: _Word, **options: Any) -> Any:
        return self._redis.execute_command(*words, **options)

    async def _call(self, load: Callable[[], Any]) -> Any:
        return load()

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def _new_latch(self) -> Any:
        # Every hit makes one, and a lock costs a tenth of an event.
        latch = Lock()
        latch.acquire()
        return latch

    def _open(self, latch: Any) -> None:
        latch.release()

    async def _wait(self, latch: Any, seconds: float) -> None:
        if latch.acquire(timeout=seconds):
            latch.release()


class AsyncCache(_Client):
    """A cache for the tasks of one event loop. Its methods are those of `Cache`."""

    def __init__(
        self,
        client: redis.asyncio.Redis | redis.asyncio.RedisCluster,
        *,
        codec: Codec | None = None,
        timeout: _Seconds = 10,
    ) -> None:
        if isinstance(client, redis.Redis | redis.RedisCluster):
            raise TypeError("AsyncCache needs a client from redis.asyncio")
        super().__init__(_with_limits(client, redis.asyncio.retry.Retry), codec, timeout)

    async def get_or_load(
        self,
        key: str | bytes,
        load: Callable[[], Awaitable[Any]],
        *,
        ttl: _Seconds | None = None,
        tags: Iterable[str] = (),
        timeout: _Seconds | None = None,
    ) -> Any:
        return await self._get_or_load(key, load, ttl, tags, timeout)

    async def invalidate(self, *, keys: Iterable[str | bytes] = (), tags: Iterable[str] = ()) -> None:
        await self._invalidate(keys, tags)

    async def _send(self, *words: _Word, **options: Any) -> Any:
        return await self._redis.execute_command(*words, **options)

    async def _call(self, load: Callable[[], Any]) -> Any:
        return await load()

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _new_latch(self) -> Any:
        return asyncio.Event()

    def _open(self, latch: Any) -> None:
        latch.set()

    async def _wait(self, latch: Any, seconds: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(latch.wait(), seconds)


def _run(coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: _T = end.value
        return result
    raise RuntimeError("a blocking call has suspended")


def _with_limits(client: Any, retry: Any) -> Any:
    """Returns a client like `client` that gives up on a frozen node in time.

    By default, redis-py waits for ever before version 8, and since then tries eleven times.
    """
    settings = client.get_connection_kwargs()
    timeout = settings.get("socket_timeout", inspect.signature(redis.Redis).parameters["socket_timeout"].default)
    pool: Any = getattr(client, "connection_pool", None)
    if type(pool) not in (redis.ConnectionPool, redis.asyncio.ConnectionPool):
        if timeout is None:
            raise ValueError("this client would wait for ever for a frozen node: create it with socket_timeout=5")
        return client
    if timeout is not None and settings.get("retry") is None:
        return client
    # The one retry replaces a pooled connection that a restart has closed.
    limits = {"socket_timeout": timeout or _SOCKET_TIMEOUT, "retry": retry(NoBackoff(), 1)}
    own = type(pool)(connection_class=pool.connection_class, max_connections=pool.max_connections, **settings | limits)
    return type(client)(connection_pool=own)


def _is_retryable(error: Exception) -> bool:
    # A cluster client that reaches no node wraps the last error.
    if isinstance(error, exceptions.RedisClusterException) and isinstance(error.__cause__, Exception):
        return _is_retryable(error.__cause__)
    if isinstance(error, exceptions.AuthenticationError | exceptions.AuthorizationError):
        return False
    if isinstance(error, exceptions.ResponseError) and _RETRYABLE.match(str(error)):
        return True
    lost = exceptions.ConnectionError | exceptions.TimeoutError | exceptions.ClusterError
    return isinstance(error, lost | exceptions.SlotNotCoveredError)


def _pause(waited: float) -> float:
    return min(max(waited / 4, _PAUSE_MIN), _PAUSE_MAX) * random.uniform(0.8, 1)


def _in_seconds(duration: _Seconds) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def _check_timeout(timeout: _Seconds) -> float:
    seconds = _in_seconds(timeout)
    if not 0.001 <= seconds <= _TIMEOUT_MAX:
        raise ValueError(f"timeout must be from 0.001 to {_TIMEOUT_MAX:g} seconds, not {timeout}")
    return seconds


def _fill_options(ttl: _Seconds | None, tags: Iterable[str]) -> list[_Word]:
    options: list[_Word] = [word for tag in _as_list(tags, "tags") for word in ("TAG", tag)]
    if ttl is None:
        return options
    if not 0 < _in_seconds(ttl) < math.inf:
        raise ValueError(f"ttl must be a positive number of seconds, not {ttl}")
    return [*options, "PX", math.ceil(_in_seconds(ttl) * 1000)]


def _as_list(names: Iterable[_T], what: str) -> list[_T]:
    if isinstance(names, str | bytes):
        raise TypeError(f"{what} must be a list: write {what}=[{names!r}]")
    return list(names)
