"""How a caller waits: a thread blocks, and a task suspends. Everything else is the same for both."""

import asyncio
import logging
import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")

log = logging.getLogger("larder_cache")

# A pause is a quarter of the time waited so far, within these limits.
_PAUSE_MIN = 0.005
_PAUSE_MAX = 0.1

# How long a cancelled task waits for the return of its ticket. After that, the return goes on in the background.
_CANCEL_WAIT = 0.1


class Runtime(ABC):
    async def pause(self, waited: float) -> None:
        await self.sleep(min(max(waited / 4, _PAUSE_MIN), _PAUSE_MAX) * random.uniform(0.8, 1))

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    async def resolve(self, result: Any) -> Any:
        """Takes the result of a call to redis-py or to a loader."""

    @abstractmethod
    def new_latch(self) -> Any: ...

    @abstractmethod
    def open(self, latch: Any) -> None: ...

    @abstractmethod
    async def wait(self, latch: Any, seconds: float) -> None: ...

    @abstractmethod
    def new_semaphore(self, permits: int) -> Any: ...

    @abstractmethod
    async def acquire(self, semaphore: Any, seconds: float) -> bool: ...

    @abstractmethod
    async def shield(self, work: Coroutine[Any, Any, T], undo: Callable[[T], Awaitable[object]] | None = None) -> T:
        """Runs `work` to its end even if the caller is cancelled, and in that case passes its result to `undo`."""

    @abstractmethod
    async def drain(self) -> None:
        """Waits for all shielded work."""


class Threads(Runtime):
    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def resolve(self, result: Any) -> Any:
        return result

    def new_latch(self) -> Any:
        # Every hit makes one, and a lock costs a tenth of an event.
        latch = threading.Lock()
        latch.acquire()
        return latch

    def open(self, latch: Any) -> None:
        latch.release()

    async def wait(self, latch: Any, seconds: float) -> None:
        if latch.acquire(timeout=seconds):
            latch.release()

    def new_semaphore(self, permits: int) -> Any:
        return threading.Semaphore(permits)

    async def acquire(self, semaphore: threading.Semaphore, seconds: float) -> bool:
        return semaphore.acquire(timeout=seconds)

    async def shield(self, work: Coroutine[Any, Any, T], undo: Callable[[T], Awaitable[object]] | None = None) -> T:
        return await work

    async def drain(self) -> None:
        """A thread does its work itself, so none is left in the background."""


class _ShieldedTask(asyncio.Task[T]):
    """A task that `asyncio.run` awaits at its end instead of cancelling it. The socket's timeout limits that wait."""

    def cancel(self, msg: Any = None) -> bool:
        # redis-py's timeouts cancel the task too, but while the loop is running.
        return self.get_loop().is_running() and super().cancel(msg)


class Tasks(Runtime):
    def __init__(self) -> None:
        self._shielded: set[asyncio.Task[Any]] = set()

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def resolve(self, result: Any) -> Any:
        return await result

    def new_latch(self) -> Any:
        return asyncio.Event()

    def open(self, latch: Any) -> None:
        latch.set()

    async def wait(self, latch: Any, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await latch.wait()

    def new_semaphore(self, permits: int) -> Any:
        return asyncio.Semaphore(permits)

    async def acquire(self, semaphore: asyncio.Semaphore, seconds: float) -> bool:
        try:
            async with asyncio.timeout(seconds if semaphore.locked() else None):
                return await semaphore.acquire()
        except TimeoutError:
            return False

    async def shield(self, work: Coroutine[Any, Any, T], undo: Callable[[T], Awaitable[object]] | None = None) -> T:
        if asyncio.current_task() in self._shielded:
            return await work
        task = self._spawn(work)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            # The loop may stop as soon as this task has ended, as with `run_until_complete`.
            await asyncio.wait([self._spawn(_finish(task, undo))], timeout=_CANCEL_WAIT)
            raise

    async def drain(self) -> None:
        while self._shielded:
            await asyncio.wait(self._shielded)

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = _ShieldedTask(work)
        self._shielded.add(task)
        task.add_done_callback(self._shielded.discard)
        return task


async def _finish(task: asyncio.Task[T], undo: Callable[[T], Awaitable[object]] | None) -> None:
    try:
        result = await task
        if undo:
            await undo(result)
    except Exception as error:
        log.warning("a command of a cancelled caller has failed: %s", error)


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise RuntimeError("a blocking call has suspended")
