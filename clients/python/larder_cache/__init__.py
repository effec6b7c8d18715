"""Loads each missing key once for all processes that share a Larder cluster.

`Cache` wraps a redis-py client, and `AsyncCache` one from `redis.asyncio`. The logic is written once, as coroutines.
Those of `Cache` block instead of suspending, so they need no event loop.
"""

from ._cache import AsyncCache, Cache
from ._codecs import Codec, JsonCodec, PlainJsonCodec, RichCodec

__all__ = ["AsyncCache", "Cache", "Codec", "JsonCodec", "PlainJsonCodec", "RichCodec"]
