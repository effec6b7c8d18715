import socket
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support import Waiters

from larder_cache._runtime import Threads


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


@pytest.fixture
def waiters(monkeypatch: pytest.MonkeyPatch) -> Waiters:
    waiters = Waiters()

    def watched(method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            waiters.note_arrival()
            return method(*arguments)

        return call

    for name in ("wait", "sleep"):
        monkeypatch.setattr(Threads, name, watched(getattr(Threads, name)))
    return waiters
