"""Sends commands through redis-py, and hides how its clients and versions differ. It knows nothing of tickets."""

import inspect
import re
import time
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.retry
import redis.retry
from redis import exceptions
from redis.backoff import NoBackoff
from redis.client import NEVER_DECODE

from ._runtime import Runtime

Word = str | bytes | int

# For a client that has no socket timeout, and for the size of a pool. These are the defaults since redis-py 8.
_SOCKET_TIMEOUT = 5.0
_CONNECTIONS_MAX = 100

_KEYLESS = ("LARDER.INVALIDATE", "LARDER.SYNC")

# The replies that describe the state of the cluster, and no mistake of the caller.
_RETRYABLE = re.compile(r"(ERR )?(timed-out|indeterminate|overloaded|owner-unreachable|no-authority|draining):")


class Connection:
    """The connections of one process or event loop. Callers queue for them, because redis-py's pools only refuse."""

    def __init__(self, client: Any, runtime: Runtime, wait_max: float) -> None:
        self._is_own = is_plain(client)
        self._redis = _copy_with_limits(client) if self._is_own else client
        self._runtime = runtime
        self._wait_max = wait_max
        self._turns = runtime.new_semaphore(min(_pool_size(client), _CONNECTIONS_MAX))
        self._is_closed = False

    async def send(self, *words: Word) -> Any:
        await self.await_turn()
        return await self.send_in_turn(*words)

    async def await_turn(self) -> None:
        """Waits for a free connection. The caller must then call `send_in_turn`."""
        if not await self._runtime.acquire(self._turns, self._wait_max):
            raise exceptions.ConnectionError(f"all connections were busy for {self._wait_max:g} s")

    async def send_in_turn(self, *words: Word) -> Any:
        started_at = time.monotonic()
        try:
            while True:
                try:
                    return await self._execute(*words)
                except exceptions.ConnectionError as error:
                    # The application's own commands can still fill a pool that it shares with the cache.
                    waited = time.monotonic() - started_at
                    if not _is_pool_full(error) or waited >= self._wait_max:
                        raise
                await self._runtime.pause(waited)
        finally:
            self._turns.release()
            if self._is_closed:
                await self.close()

    async def close(self) -> None:
        """Closes the idle connections that the cache has opened. A command that ends later closes its own."""
        self._is_closed = True
        if self._is_own:
            await self._runtime.resolve(self._redis.connection_pool.disconnect(inuse_connections=False))

    async def _execute(self, command: Word, *words: Word) -> Any:
        options: dict[str, Any] = {NEVER_DECODE: True}
        if command in _KEYLESS and isinstance(self._redis, redis.RedisCluster | redis.asyncio.RedisCluster):
            if isinstance(self._redis, redis.asyncio.RedisCluster):
                await self._redis.initialize()
            # Any node will do. With the flag `RANDOM`, redis-py 7.1 to 8.1 still look for a key in the command.
            options["target_nodes"] = self._redis.get_random_node()
        return await self._runtime.resolve(self._redis.execute_command(command, *words, **options))


def is_plain(client: Any) -> bool:
    """Returns whether the cache can open connections of its own with the settings of `client`."""
    return type(getattr(client, "connection_pool", None)) in (redis.ConnectionPool, redis.asyncio.ConnectionPool)


def check_client(client: Any) -> None:
    if not is_plain(client) and _socket_timeout(client) is None:
        raise ValueError("this client would wait for ever for a frozen node: create it with socket_timeout=5")


def is_retryable(error: Exception) -> bool:
    # A cluster client that reaches no node wraps the last error.
    if isinstance(error, exceptions.RedisClusterException) and isinstance(error.__cause__, Exception):
        return is_retryable(error.__cause__)
    if isinstance(error, exceptions.AuthenticationError | exceptions.AuthorizationError):
        return False
    if isinstance(error, exceptions.ResponseError) and _RETRYABLE.match(str(error)):
        return True
    lost = exceptions.ConnectionError | exceptions.TimeoutError | exceptions.ClusterError
    return isinstance(error, lost | exceptions.SlotNotCoveredError)


def _is_pool_full(error: Exception) -> bool:
    return isinstance(error, exceptions.MaxConnectionsError) or str(error) == "Too many connections"


def _socket_timeout(client: Any) -> Any:
    default = inspect.signature(redis.Redis).parameters["socket_timeout"].default
    return client.get_connection_kwargs().get("socket_timeout", default)


def _pool_size(client: Any) -> int:
    """A cluster client has a pool of this size for each node."""
    pool = getattr(client, "connection_pool", None)
    size = pool.max_connections if pool else client.get_connection_kwargs().get("max_connections")
    return size or _CONNECTIONS_MAX


def _copy_with_limits(client: Any) -> Any:
    """Returns a client like `client` that gives up on a frozen node in time.

    By default, redis-py waits for ever before version 8, and since then tries eleven times.
    """
    pool = client.connection_pool
    retry = redis.retry.Retry if isinstance(pool, redis.ConnectionPool) else redis.asyncio.retry.Retry
    # The one retry replaces a pooled connection that a restart has closed.
    limits = {"socket_timeout": _socket_timeout(client) or _SOCKET_TIMEOUT, "retry": retry(NoBackoff(), 1)}
    settings = client.get_connection_kwargs() | limits
    own = type(pool)(connection_class=pool.connection_class, max_connections=pool.max_connections, **settings)
    return type(client)(connection_pool=own)
