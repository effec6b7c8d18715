"""Converts values to bytes and back. Decoding builds only the types listed here, so it runs no foreign code."""

import json
import math
from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)
from typing import Any, NamedTuple, Protocol
from uuid import UUID
from zoneinfo import ZoneInfo

# No JSON text starts like this, so a reader that expects JSON fails instead of returning a wrong value.
_RICH_MARK = b"larder:"
_RICH_PREFIX = _RICH_MARK + b"python:"

_JSON_SCALARS = (type(None), bool, int, float, str)


class Codec(Protocol):
    """Converts values to bytes and back. The modules `pickle` and `orjson` are codecs."""

    def dumps(self, value: Any, /) -> bytes: ...

    def loads(self, data: bytes, /) -> Any: ...


class PlainJsonCodec:
    """JSON that may change a value: a tuple comes back as a list, and the key `7` as `"7"`. It raises for NaN."""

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
            # If RichCodec would not help either, this raises with other advice.
            _to_rich_json(value)
            advice = "pass codec=larder_cache.RichCodec(), which carries dates, decimals, UUIDs, tuples and more"
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"JSON can't carry this value ({error}): convert it, or {advice}") from error

    def loads(self, data: bytes, /) -> Any:
        return _from_json(data)


class RichCodec:
    """Also carries dates, times, timedeltas, decimals, NaN, UUIDs, IP addresses, bytes, tuples, sets, and such keys.

    A value that JSON can carry is stored as JSON, so other codecs and languages can read it.
    """

    def dumps(self, value: Any, /) -> bytes:
        try:
            return _to_exact_json(value)
        except (TypeError, ValueError):
            return _to_rich_json(value)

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


def _to_rich_json(value: Any) -> bytes:
    try:
        return _RICH_PREFIX + _to_json(_pack(value))
    except RecursionError:
        raise ValueError("the codec can't carry a value that contains itself or is this deep: convert it") from None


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


# A datetime is a date too, and an interface an address, so they come first.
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
    "ip_interface": _Kind((IPv4Interface, IPv6Interface), lambda value: [str(value)], ip_interface),
    "ip_address": _Kind((IPv4Address, IPv6Address), lambda value: [str(value)], ip_address),
    "ip_network": _Kind((IPv4Network, IPv6Network), lambda value: [str(value)], ip_network),
    "datetime": _Kind(datetime, _clock_parts, lambda text, *zone: _with_zone(datetime.fromisoformat(text), *zone)),
    "time": _Kind(time, _clock_parts, lambda text, *zone: _with_zone(time.fromisoformat(text), *zone)),
    "date": _Kind(date, lambda value: [value.isoformat()], date.fromisoformat),
    "timedelta": _Kind(timedelta, lambda value: [value.days, value.seconds, value.microseconds], timedelta),
}


def _pack(value: Any) -> Any:
    """Compares each level with a copy that shares its parts. Two whole values with a NaN would never be equal."""
    if value is None or isinstance(value, str | int) or (isinstance(value, float) and math.isfinite(value)):
        if type(value) in _JSON_SCALARS or json.loads(_to_json(value)) == value:
            return value
    elif isinstance(value, dict) and all(isinstance(key, str) for key in value):
        if dict(value.items()) == value:
            return {key: _pack(item) for key, item in value.items()}
    # A named tuple would come back equal, but without its names.
    elif not hasattr(value, "_fields") and (name := _kind_of(value)):
        parts = list(_KINDS[name].to_parts(value))
        if _is_nan(value) or _KINDS[name].from_parts(*parts) == value:
            return [name, *map(_pack, parts)]
    raise TypeError(f"the codec can't carry a {type(value).__name__}: convert it, for example to a dictionary")


def _kind_of(value: Any) -> str | None:
    return next((name for name, kind in _KINDS.items() if isinstance(value, kind.types)), None)


def _is_nan(value: Any) -> bool:
    return value.is_nan() if isinstance(value, Decimal) else isinstance(value, float) and math.isnan(value)


def _unpack(packed: Any) -> Any:
    if isinstance(packed, dict):
        return {key: _unpack(item) for key, item in packed.items()}
    if not isinstance(packed, list):
        return packed
    name, *parts = packed
    if name not in _KINDS:
        raise ValueError(f"this value contains a {name!r}, which needs a later version of larder-cache")
    return _KINDS[name].from_parts(*map(_unpack, parts))
