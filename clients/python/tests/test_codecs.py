"""A value comes back equal, or the call raises."""

import json
from collections import namedtuple
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import ip_address, ip_interface, ip_network
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from support import cache_at, is_free, no_load

from larder_cache import JsonCodec, PlainJsonCodec, RichCodec

BEYOND_JSON = [
    {7: "number", "7": "text"},
    {"teams": [{None: "Ann", (1, 2): ["date", "2020-01-01"]}]},
    [(1, "a")],
    {"set": {1, 2}, "frozen": frozenset("a")},
    b"\xff\x00",
    float("-inf"),
    Decimal("2.50"),
    UUID(int=7),
    date(2020, 1, 2),
    datetime(2020, 1, 2, 3, 4, 5, 6),
    datetime(2020, 1, 2, tzinfo=UTC),
    datetime(2020, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    time(3, 4, 5, 6),
    timedelta(days=-1, microseconds=1),
    *(ip_address(text) for text in ("192.0.2.1", "2001:db8::1")),
    *(ip_interface(text) for text in ("192.0.2.1/24", "2001:db8::1/64")),
    *(ip_network(text) for text in ("192.0.2.0/24", "2001:db8::/64")),
]


@pytest.mark.parametrize("value", BEYOND_JSON, ids=repr)
def test_default_raises_and_names_the_codec_that_carries_the_value(key: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="RichCodec"):
        cache_at(0).get_or_load(key, lambda: value)
    assert is_free(key)
    for load in (lambda: value, no_load):
        result = cache_at(0, codec=RichCodec()).get_or_load(key, load)
        assert (result, type(result), str(result)) == (value, type(value), str(value))


@pytest.mark.parametrize("nan", [float("nan"), Decimal("NaN"), Decimal("sNaN")], ids=repr)
def test_rich_codec_carries_nan(nan: Any) -> None:
    for value in (nan, {"rows": [(1, nan)], "by_id": {7: nan}}):
        assert repr(RichCodec().loads(RichCodec().dumps(value))) == repr(value)


def circular() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


def unequal(base: type, value: Any) -> Any:
    """Returns `value` in a subclass that has more state than its base."""
    return type("Unequal", (base,), {"__eq__": lambda *_: False, "__ne__": lambda *_: True})(value)


@pytest.mark.parametrize(
    "value",
    [
        object(),
        namedtuple("Row", "id")(1),
        {"at": date(2020, 1, 2), "a": 1j},
        [float("nan"), unequal(dict, {"a": 1})],
        unequal(list, [1]),
        unequal(str, "a"),
        unequal(Decimal, 1),
        circular(),
    ],
)
@pytest.mark.parametrize("codec", [JsonCodec(), RichCodec()])
def test_value_that_no_codec_carries_must_be_converted(codec: Any, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=r"can't carry.*convert it") as raised:
        codec.dumps(value)
    assert "RichCodec()" not in str(raised.value)


def test_rich_codec_stores_json_as_json() -> None:
    value = {"id": 2**70, "names": ["date", "é"], "price": 1.5, "parent": None}
    data = RichCodec().dumps(value)
    assert json.loads(data) == RichCodec().loads(data) == value


@pytest.mark.parametrize("reader", [json, JsonCodec(), PlainJsonCodec()])
def test_json_readers_raise_for_a_rich_value(reader: Any) -> None:
    with pytest.raises(ValueError):
        reader.loads(RichCodec().dumps(date(2020, 1, 2)))


@pytest.mark.parametrize("data", [b'larder:python:["eval","1"]', b'larder:node:["Date",0]'])
def test_rich_codec_builds_no_unknown_type(data: bytes) -> None:
    with pytest.raises(ValueError):
        RichCodec().loads(data)


def test_plain_json_converts_silently(key: str) -> None:
    for load in (lambda: {1: (2, 3)}, no_load):
        assert cache_at(0, codec=PlainJsonCodec()).get_or_load(key, load) == {"1": [2, 3]}


@pytest.mark.parametrize(("value", "error"), [({"f": float("nan")}, ValueError), (date(2020, 1, 2), TypeError)])
def test_plain_json_raises_for_what_json_lacks(value: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        PlainJsonCodec().dumps(value)
