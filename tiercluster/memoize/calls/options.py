"""The keyword arguments of the decorators `cached` and `batched`, as types."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypedDict

from tiercluster.common.units import Duration
from tiercluster.memoize.hashing.fingerprints import HashBy
from tiercluster.memoize.inputs.depends_on import Dependency
from tiercluster.memoize.keys.function_keys import KeyMaker, Version
from tiercluster.values.serialization import TTL, Default
from tiercluster.values.serializers import Serializer, SerializerName


class CommonOptions(TypedDict, total=False):
    """The options of both decorators that cannot be given by position."""

    ignore: Sequence[str]
    hash_by: HashBy | None
    depends_on: Sequence[Dependency]
    untracked: Sequence[str]
    watch: bool
    version: Version
    serializer: SerializerName | Serializer | None
    previews: bool
    cache_none: bool
    unless: Callable[[Any], bool] | None
    tags: Sequence[str]
    persist: bool | None


class KeywordOptions(CommonOptions, total=False):
    """The options of `Client.cached` that cannot be given by position."""

    lock: bool | Duration | None
    stale: Duration


class CachedOptions(KeywordOptions, total=False):
    """All options of `Client.cached`."""

    ttl: TTL | Default
    key: KeyMaker


class BatchedOptions(CommonOptions, total=False):
    """All options of `Client.batched`."""

    ttl: TTL | Default
    key: KeyMaker
    batch_size: int
    progress: bool
    split: Sequence[str]
    shared: Sequence[str]
