"""The public classes. Each keeps a session for every process and event loop that uses it."""

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, NamedTuple, Self

import redis
import redis.asyncio

from ._codecs import Codec, JsonCodec
from ._connection import check_client, is_plain
from ._runtime import Tasks, Threads, run_blocking
from ._session import Request, Seconds, Session, as_list, check_timeout
from ._tickets import closed_error


class _Home(NamedTuple):
    """Where a session may be used. A forked child must not wait for its parent's loads, or return their tickets."""

    process: int
    loop: asyncio.AbstractEventLoop | None


class _BaseCache:
    def __init__(self, client: Any, codec: Codec | None, timeout: Seconds) -> None:
        check_client(client)
        self._client = client
        self._codec = codec or JsonCodec()
        self._timeout = check_timeout(timeout)
        self._sessions: dict[_Home, Session] = {}
        self._is_closed = False

    def _check_timeout(self, timeout: Seconds | None) -> float:
        return self._timeout if timeout is None else check_timeout(timeout)

    async def _invalidate(self, session: Session, keys: Iterable[str | bytes], tags: Iterable[str]) -> None:
        keys, tags = as_list(keys, "keys"), as_list(tags, "tags")
        for each in list(self._sessions.values()):
            each.forget_loads(None if tags else keys)
        await session.invalidate(keys, tags)

    async def _sync(self, session: Session) -> None:
        for each in list(self._sessions.values()):
            each.forget_loads(None)
        await session.sync()

    async def _close(self, home: _Home) -> None:
        self._is_closed = True
        if session := self._sessions.get(home):
            await session.close()


class Cache(_BaseCache):
    """A cache for threads. Create one for the process, because only callers of the same object share a load."""

    def __init__(
        self, client: redis.Redis | redis.RedisCluster, *, codec: Codec | None = None, timeout: Seconds = 10
    ) -> None:
        if isinstance(client, redis.asyncio.Redis | redis.asyncio.RedisCluster):
            raise TypeError("a client from redis.asyncio needs AsyncCache")
        super().__init__(client, codec, timeout)

    def get_or_load(
        self,
        key: str | bytes,
        load: Callable[[], Any],
        *,
        ttl: Seconds | None = None,
        tags: Iterable[str] = (),
        timeout: Seconds | None = None,
    ) -> Any:
        """Returns the cached value of `key`. On a miss, one caller in the cluster runs `load`, and the others wait.

        `load` returns `None` if the key does not exist. Its result is cached only if it comes within `timeout`, and
        neither the key nor one of `tags` has been invalidated meanwhile. Times are in seconds.
        """
        request = Request(key, load, ttl, tags, self._check_timeout(timeout))
        return run_blocking(self._session().get_or_load(request))

    def invalidate(self, *, keys: Iterable[str | bytes] = (), tags: Iterable[str] = ()) -> None:
        """Removes `keys` and the values with one of `tags`, and cancels their loads. Call it after the commit."""
        run_blocking(self._invalidate(self._session(), keys, tags))

    def sync(self) -> None:
        """Waits until all groups that follow their queries have applied the earlier commits. Call it after yours."""
        run_blocking(self._sync(self._session()))

    def close(self) -> None:
        """Lets other processes take over the running loads, and closes the connections that the cache has opened.

        The running loads still return their values, and later calls raise. The client that you passed stays open.
        """
        run_blocking(self._close(_Home(os.getpid(), None)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _session(self) -> Session:
        if self._is_closed:
            raise closed_error()
        home = _Home(os.getpid(), None)
        if session := self._sessions.get(home):
            return session
        return self._sessions.setdefault(home, Session(self._client, Threads(), self._codec, self._timeout))


class AsyncCache(_BaseCache):
    """A cache for asyncio. Its methods are those of `Cache`. Only the tasks of one event loop share a load."""

    def __init__(
        self,
        client: redis.asyncio.Redis | redis.asyncio.RedisCluster,
        *,
        codec: Codec | None = None,
        timeout: Seconds = 10,
    ) -> None:
        if isinstance(client, redis.Redis | redis.RedisCluster):
            raise TypeError("AsyncCache needs a client from redis.asyncio")
        super().__init__(client, codec, timeout)
        self._closers: dict[_Home, AsyncGenerator[None]] = {}
        self._first_home: _Home | None = None

    async def get_or_load(
        self,
        key: str | bytes,
        load: Callable[[], Awaitable[Any]],
        *,
        ttl: Seconds | None = None,
        tags: Iterable[str] = (),
        timeout: Seconds | None = None,
    ) -> Any:
        request = Request(key, load, ttl, tags, self._check_timeout(timeout))
        session = await self._session()
        return await session.get_or_load(request)

    async def invalidate(self, *, keys: Iterable[str | bytes] = (), tags: Iterable[str] = ()) -> None:
        await self._invalidate(await self._session(), keys, tags)

    async def sync(self) -> None:
        await self._sync(await self._session())

    async def aclose(self) -> None:
        """Is like `Cache.close`. The connections of other event loops are closed when those end."""
        await self._close(_Home(os.getpid(), asyncio.get_running_loop()))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def _session(self) -> Session:
        if self._is_closed:
            raise closed_error()
        home = _Home(os.getpid(), asyncio.get_running_loop())
        if session := self._sessions.get(home):
            return session
        self._first_home = self._first_home or home
        if home != self._first_home and not is_plain(self._client):
            raise RuntimeError(
                "a cluster, Sentinel or blocking client works in one event loop only: "
                "create the client and its AsyncCache in each loop"
            )
        self._forget_closed_loops()
        session = self._sessions[home] = Session(self._client, Tasks(), self._codec, self._timeout)
        closer = self._closers[home] = _close_with_loop(session)
        await anext(closer)
        return session

    def _forget_closed_loops(self) -> None:
        for home in list(self._sessions):
            if home.loop and home.loop.is_closed():
                self._sessions.pop(home, None)
                self._closers.pop(home, None)


async def _close_with_loop(session: Session) -> AsyncGenerator[None]:
    """An event loop has no hook for its end, but it closes each unfinished generator while it can still run."""
    loop = asyncio.get_running_loop()
    try:
        yield
    finally:
        if not loop.is_closed():
            await session.close()
