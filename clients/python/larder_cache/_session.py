"""Lets the callers of one process or event loop share loads. Nothing in here may be used from another."""

import math
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, TypeVar

from ._codecs import Codec
from ._connection import Connection, Word, is_retryable
from ._runtime import Runtime, log
from ._tickets import Reply, Taken, Ticket, Tickets

_T = TypeVar("_T")
Seconds = float | timedelta

# Larder's limits for the time of a ticket and for the keys of one command.
_TIMEOUT_MAX = 60.0
_INVALIDATED_MAX = 1000

# How long `invalidate` and `sync` repeat a command.
_REPEAT_TIME = 10.0

# In multiples of the timeout: how long a caller waits for other processes, and for the callers of its own.
_REMOTE_WAIT = 2
_LOCAL_WAIT = 4

# Appended to a key, this names the ticket for its second try. The Node.js client uses the same name.
_RETRY_SUFFIX = ":larder-retry"

# How long the retry ticket outlasts a load: ten of the waiters' longest pauses. A later miss must not find it open.
_RETRY_LINGER = 1.0


@dataclass(slots=True)
class Request:
    """The arguments of `get_or_load`."""

    key: str | bytes
    load: Callable[[], Any]
    ttl: Seconds | None
    tags: Iterable[str]
    timeout: float


@dataclass(slots=True)
class _Loaded:
    """An encoded value, or `None` for "not found"."""

    data: bytes | None
    # No invalidation that ended before this time applies to the value, so it serves callers that had started by then.
    valid_at: float


@dataclass(slots=True)
class _Flight:
    """One caller's attempt to get a key, for which the other callers in this process wait."""

    ended: Any
    expires_at: float
    # It stays `None` if the caller is cancelled.
    outcome: _Loaded | Exception | None = None


class Session:
    def __init__(self, client: Any, runtime: Runtime, codec: Codec, timeout: float) -> None:
        self._runtime = runtime
        self._codec = codec
        self._connection = Connection(client, runtime, timeout)
        self._tickets = Tickets(self._connection, runtime)
        self._flights: dict[str | bytes, _Flight] = {}

    async def get_or_load(self, request: Request) -> Any:
        key, timeout = request.key, request.timeout
        now = started_at = time.monotonic()
        deadline = started_at + _LOCAL_WAIT * timeout
        while now < deadline:
            own = _Flight(self._runtime.new_latch(), now + timeout)
            flight = self._flights.setdefault(key, own)
            if flight is own or flight.expires_at <= now:
                self._flights[key] = flight = own
                try:
                    own.outcome = await self._fetch(request)
                except Exception as error:
                    own.outcome = error
                finally:
                    if self._flights.get(key) is own:
                        self._flights.pop(key, None)
                    self._runtime.open(own.ended)
            else:
                # A caller gives up on a slow load only once, or loads that outlast their tickets would serve nobody.
                await self._runtime.wait(flight.ended, (flight.expires_at if now == started_at else deadline) - now)
            if isinstance(flight.outcome, Exception):
                raise flight.outcome
            if flight.outcome and flight.outcome.valid_at >= started_at:
                return None if flight.outcome.data is None else self._codec.loads(flight.outcome.data)
            now = time.monotonic()
        raise TimeoutError(f"another caller was still loading {key!r} after {_LOCAL_WAIT * timeout:g} s")

    def forget_loads(self, keys: list[str | bytes] | None) -> None:
        """A load without a ticket can't learn of a change, so later callers must not share it. `None` is all keys."""
        for key in list(self._flights) if keys is None else keys:
            self._flights.pop(key, None)

    async def invalidate(self, keys: list[str | bytes], tags: list[str]) -> None:
        # The commit has happened, so the old values must go even if the caller is cancelled.
        await self._runtime.shield(self._invalidate_in_parts(keys, tags))

    async def sync(self) -> None:
        await self._send_until_done("LARDER.SYNC")

    async def close(self) -> None:
        try:
            await self._tickets.close()
            await self._runtime.drain()
        finally:
            await self._connection.close()

    async def _fetch(self, request: Request) -> _Loaded:
        """Asks for the key until Larder has a value or a ticket."""
        asked_at = started_at = time.monotonic()
        has_waited = False
        while asked_at < started_at + _REMOTE_WAIT * request.timeout:
            try:
                reply = await self._tickets.fetch(request.key, request.timeout)
            except Exception as error:
                if not is_retryable(error):
                    raise
                return await self._load_uncached(request, f"Larder is unavailable: {error}", math.inf)
            if isinstance(reply, Ticket):
                return await self._use_ticket(request, reply, asked_at, has_waited)
            if reply is not Taken.WAIT:
                return _Loaded(reply, asked_at)
            has_waited = True
            await self._runtime.pause(asked_at - started_at)
            asked_at = time.monotonic()
        return await self._load_uncached(request, "other processes take too long to load it", asked_at)

    async def _use_ticket(self, request: Request, ticket: Ticket, issued_at: float, has_waited: bool) -> _Loaded:
        """Loads the key and fills it, unless that has been in vain twice.

        Larder may refuse every result, such as "not found" while any tag changes, and waiters would then load in turn.
        They see only "wait", so they count the tries with the ticket of a second key, which is never filled:

        1. A waiter that receives the key's ticket takes the retry ticket too, and loads.
        2. If Larder refuses its result, it leaves a retry ticket open for a second.
        3. Each further waiter finds the retry ticket taken, so it passes the key's ticket on before it loads.

        A load that fails gives both tickets back, so a failing database still gets one query at a time.
        """
        retry: Reply = None
        try:
            options = _fill_options(request)
            if has_waited:
                retry = await self._fetch_retry_ticket(request)
            if retry is Taken.WAIT:
                await self._tickets.abandon(ticket)
                return await self._load_uncached(request, "two loads in a row could not be cached", issued_at)
            data = await self._load(request)
        except GeneratorExit:
            # The task is being destroyed, and can't wait for anything.
            raise
        except BaseException:
            await self._runtime.shield(self._abandon_all(retry, ticket))
            raise
        return await self._runtime.shield(self._fill(ticket, retry, _Loaded(data, issued_at), options))

    async def _fetch_retry_ticket(self, request: Request) -> Reply:
        key = request.key
        name = key + _RETRY_SUFFIX if isinstance(key, str) else key + _RETRY_SUFFIX.encode()
        try:
            return await self._tickets.fetch(name, request.timeout)
        except Exception as error:
            if not is_retryable(error):
                raise
            # The key's own ticket is enough for a correct load.
            return None

    async def _abandon_all(self, *replies: Reply) -> None:
        for reply in replies:
            await self._tickets.abandon(reply)

    async def _fill(self, ticket: Ticket, retry: Reply, loaded: _Loaded, options: list[Word]) -> _Loaded:
        try:
            if isinstance(retry, Ticket):
                # After the fill, the next waiter could take the retry ticket while it is being replaced.
                retry = await self._tickets.replace(retry, _RETRY_LINGER)
            sent_at = time.monotonic()
            is_stored = await self._tickets.fill(ticket, loaded.data, options)
            if isinstance(retry, Ticket) and not is_stored:
                self._tickets.forget(retry)
        finally:
            await self._abandon_all(retry, ticket)
        return _Loaded(loaded.data, sent_at) if is_stored else loaded

    async def _load_uncached(self, request: Request, reason: str, valid_at: float) -> _Loaded:
        log.warning("loading %r without caching it, because %s", request.key, reason)
        return _Loaded(await self._load(request), valid_at)

    async def _load(self, request: Request) -> bytes | None:
        value = await self._runtime.resolve(request.load())
        return None if value is None else self._codec.dumps(value)

    async def _invalidate_in_parts(self, keys: list[str | bytes], tags: list[str]) -> None:
        names = [("KEY", key) for key in keys] + [("TAG", tag) for tag in tags]
        for start in range(0, len(names), _INVALIDATED_MAX):
            words = [word for name in names[start : start + _INVALIDATED_MAX] for word in name]
            await self._send_until_done("LARDER.INVALIDATE", *words)

    async def _send_until_done(self, *words: Word) -> None:
        started_at = time.monotonic()
        while True:
            try:
                await self._connection.send(*words)
                return
            except Exception as error:
                waited = time.monotonic() - started_at
                if not is_retryable(error) or waited >= _REPEAT_TIME:
                    raise
            await self._runtime.pause(waited)


def check_timeout(timeout: Seconds) -> float:
    seconds = _in_seconds(timeout)
    if not 0.001 <= seconds <= _TIMEOUT_MAX:
        raise ValueError(f"timeout must be from 0.001 to {_TIMEOUT_MAX:g} seconds, not {timeout}")
    return seconds


def as_list(names: Iterable[_T], what: str) -> list[_T]:
    if isinstance(names, str | bytes):
        raise TypeError(f"{what} must be a list: write {what}=[{names!r}]")
    return list(names)


def _in_seconds(duration: Seconds) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def _fill_options(request: Request) -> list[Word]:
    options: list[Word] = [word for tag in as_list(request.tags, "tags") for word in ("TAG", tag)]
    if request.ttl is None:
        return options
    seconds = _in_seconds(request.ttl)
    if not 0 < seconds < math.inf:
        raise ValueError(f"ttl must be a positive number of seconds, not {request.ttl}")
    return [*options, "PX", math.ceil(seconds * 1000)]
