"""Converts values to bytes and back. Decoding builds only the types listed here, so it runs no foreign code."""

import json
import math
from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple, Protocol
from uuid import UUID
from zoneinfo import ZoneInfo

# No JSON text starts like this, so a reader that expects JSON fails instead of returning a wrong value.
_RICH_MARK = b"larder:"
_RICH_PREFIX = _RICH_MARK + b"python:"


class Codec(Protocol):
    """Converts values to bytes and back. The modules `pickle` and `orjson` are codecs."""

    def dumps(self, value: Any, /) -> bytes: ...

    def loads(self, data: bytes, /) -> Any: ...


class PlainJsonCodec:
    """JSON as the module `json` writes it: a tuple comes back as a list, and the key `7` as `"7"`."""

    def dumps(self, value: Any, /) -> bytes:
        return _to_json(value)

    def loads(self, data: bytes, /) -> Any:
        return _from_json(data)


class JsonCodec:
    """The default: JSON, for the values that come back equal."""

    def dumps(self, value: Any, /) -> bytes:
        try:
            return _to_exact_json(value)
        except (TypeError, ValueError) as error:
            advice = "pass codec=larder_cache.RichCodec(), which carries dates, decimals, UUIDs, tuples and more"
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"JSON can't carry this value ({error}): convert it, or {advice}") from error

    def loads(self, data: bytes, /) -> Any:
        return _from_json(data)


class RichCodec:
    """Also carries dates, times, timedeltas, decimals, UUIDs, bytes, tuples, sets, and dictionaries with any such keys.

    A value that JSON can carry is stored as JSON, so other codecs and languages can read it.
    """

    def dumps(self, value: Any, /) -> bytes:
        try:
            return _to_exact_json(value)
        except (TypeError, ValueError):
            packed = _pack(value)
        data = _RICH_PREFIX + _to_json(packed)
        if self.loads(data) != value:
            raise ValueError("RichCodec can't carry this value, because it would not come back equal, as with NaN")
        return data

    def loads(self, data: bytes, /) -> Any:
        if data.startswith(_RICH_PREFIX):
            return _unpack(json.loads(data.removeprefix(_RICH_PREFIX)))
        return _from_json(data)


def _to_json(value: Any) -> bytes:
    return json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()


def _to_exact_json(value: Any) -> bytes:
    data = _to_json(value)
    if json.loads(data) != value:
        raise TypeError("a tuple would become a list, or a key that is not a string would become one")
    return data


def _from_json(data: bytes) -> Any:
    if data.startswith(_RICH_MARK):
        raise ValueError("a RichCodec has stored this value, and only the RichCodec of the same language can read it")
    return json.loads(data)


class _Kind(NamedTuple):
    """A type that is stored as the array of its name and its parts."""

    types: type | tuple[type, ...]
    to_parts: Callable[[Any], Any]
    from_parts: Callable[..., Any]


def _clock_parts(value: datetime | time) -> list[Any]:
    """The ISO text has only the offset, but arithmetic across a change of the clocks needs the zone."""
    return [value.isoformat(), value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None, value.fold]


def _with_zone(value: datetime | time, zone: str | None, fold: int) -> datetime | time:
    return value.replace(tzinfo=ZoneInfo(zone) if zone else value.tzinfo, fold=fold)


# A datetime is a date too, so it comes first.
_KINDS = {
    "list": _Kind(list, iter, lambda *items: list(items)),
    "tuple": _Kind(tuple, iter, lambda *items: items),
    "set": _Kind(set, iter, lambda *items: set(items)),
    "frozenset": _Kind(frozenset, iter, lambda *items: frozenset(items)),
    "dict": _Kind(dict, lambda value: value.items(), lambda *pairs: dict(pairs)),
    "float": _Kind(float, lambda value: [str(value)], float),
    "bytes": _Kind((bytes, bytearray, memoryview), lambda value: [b64encode(value).decode()], b64decode),
    "decimal": _Kind(Decimal, lambda value: [str(value)], Decimal),
    "uuid": _Kind(UUID, lambda value: [str(value)], UUID),
    "datetime": _Kind(datetime, _clock_parts, lambda text, *zone: _with_zone(datetime.fromisoformat(text), *zone)),
    "time": _Kind(time, _clock_parts, lambda text, *zone: _with_zone(time.fromisoformat(text), *zone)),
    "date": _Kind(date, lambda value: [value.isoformat()], date.fromisoformat),
    "timedelta": _Kind(timedelta, lambda value: [value.days, value.seconds, value.microseconds], timedelta),
}


def _pack(value: Any) -> Any:
    if value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value)):
        return value
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _pack(item) for key, item in value.items()}
    # A named tuple would come back equal, but without its names.
    if not hasattr(value, "_fields"):
        for name, kind in _KINDS.items():
            if isinstance(value, kind.types):
                return [name, *map(_pack, kind.to_parts(value))]
    raise TypeError(f"RichCodec can't carry a {type(value).__name__}: convert it, for example to a dictionary")


def _unpack(packed: Any) -> Any:
    if isinstance(packed, dict):
        return {key: _unpack(item) for key, item in packed.items()}
    if not isinstance(packed, list):
        return packed
    name, *parts = packed
    if name not in _KINDS:
        raise ValueError(f"this value contains a {name!r}, which needs a later version of larder-cache")
    return _KINDS[name].from_parts(*map(_unpack, parts))
