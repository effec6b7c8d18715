"""Takes and returns fill tickets. Other processes wait while a ticket is open, so none may be left behind."""

from contextlib import suppress
from enum import Enum
from typing import NamedTuple

from redis import exceptions

from ._connection import Connection, Word, is_retryable
from ._runtime import Runtime, log


class Ticket(NamedTuple):
    key: str | bytes
    id: bytes


class Taken(Enum):
    """Another caller has the ticket."""

    WAIT = "wait"


# `bytes` is the cached value, and `None` a cached "not found".
Reply = bytes | None | Ticket | Taken


class Tickets:
    def __init__(self, connection: Connection, runtime: Runtime) -> None:
        self._connection = connection
        self._runtime = runtime
        self._open: set[Ticket] = set()
        self._is_closed = False

    async def fetch(self, key: str | bytes, seconds: float) -> Reply:
        if self._is_closed:
            raise closed_error()
        await self._connection.await_turn()
        # Once the command is sent, only its reply tells which ticket to give back.
        return await self._runtime.shield(self._fetch_in_turn(key, seconds), self.abandon)

    async def fill(self, ticket: Ticket, data: bytes | None, options: list[Word]) -> bool:
        """Returns whether Larder has stored the result. The caller has its own either way."""
        if data is None:
            return await self._settle("LARDER.NOTFOUND", ticket)
        try:
            return await self._settle("LARDER.FILL", ticket, data, *options)
        except exceptions.ResponseError:
            # Larder takes the ticket back when it rejects a fill.
            raise
        except Exception:
            # redis-py has not sent the command, for example because it can't encode a tag.
            await self._send("LARDER.ABANDON", ticket)
            raise

    async def replace(self, ticket: Ticket, seconds: float) -> Reply:
        """Gives `ticket` back and asks for one that lasts `seconds`. Returns `None` if it can't ask."""
        await self.abandon(ticket)
        try:
            return await self.fetch(ticket.key, seconds)
        except Exception as error:
            if not (self._is_closed or is_retryable(error)):
                raise
            return None

    async def abandon(self, reply: Reply) -> None:
        """Gives `reply` back if it is a ticket that is still open."""
        if isinstance(reply, Ticket):
            await self._settle("LARDER.ABANDON", reply)

    def forget(self, ticket: Ticket) -> bool:
        """Leaves `ticket` to expire. Returns whether it was open, which is true for only one thread."""
        with suppress(KeyError):
            self._open.remove(ticket)
            return True
        return False

    async def close(self) -> None:
        self._is_closed = True
        for ticket in list(self._open):
            await self.abandon(ticket)

    async def _fetch_in_turn(self, key: str | bytes, seconds: float) -> Reply:
        words = ("LARDER.FETCH", key, int(seconds * 1000))
        reply: bytes | list[bytes] | None = await self._connection.send_in_turn(*words)
        if not isinstance(reply, list):
            return reply
        if reply[0] != b"ticket":
            return Taken.WAIT
        ticket = Ticket(key, reply[1])
        self._open.add(ticket)
        # Either `close` has seen the ticket, or this sees that the cache is closed.
        if self._is_closed:
            await self.abandon(ticket)
            raise closed_error()
        return ticket

    async def _settle(self, command: str, ticket: Ticket, *words: Word) -> bool:
        return self.forget(ticket) and await self._runtime.shield(self._send(command, ticket, *words))

    async def _send(self, command: str, ticket: Ticket, *words: Word) -> bool:
        try:
            return bool(await self._connection.send(command, *ticket, *words) == 1)
        except Exception as error:
            is_full = isinstance(error, exceptions.OutOfMemoryError) or "too-large:" in str(error)
            if not (is_full or is_retryable(error)):
                raise
            log.warning("%s failed, so %r is not cached: %s", command, ticket.key, error)
            return False


def closed_error() -> RuntimeError:
    return RuntimeError("the cache is closed: create a new one")
