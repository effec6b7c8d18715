"""A value comes back equal, or the call raises."""

import json
from collections import namedtuple
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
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
]


@pytest.mark.parametrize("value", BEYOND_JSON, ids=repr)
def test_default_raises_and_names_the_codec_that_carries_the_value(key: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="RichCodec"):
        cache_at(0).get_or_load(key, lambda: value)
    assert is_free(key)
    for load in (lambda: value, no_load):
        result = cache_at(0, codec=RichCodec()).get_or_load(key, load)
        assert (result, type(result), str(result)) == (value, type(value), str(value))


@pytest.mark.parametrize("value", [object(), [float("nan")], namedtuple("Row", "id")(1), {"a": 1j}])
def test_rich_codec_raises_for_what_it_would_change(value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match="can't carry"):
        RichCodec().dumps(value)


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
