"""What a node says about its namespaces (USAGE), and about its hot and large keys (TOP_KEYS)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Annotated, Any

from tiercluster.common.codec import Size, Unsigned, dumps, from_plain, loads, to_plain
from tiercluster.errors import ProtocolError
from tiercluster.tiermap import MAX_QUOTAS
from tiercluster.values.limits import MAX_NAMESPACE_BYTES

from .messages import MAX_HEADER_BYTES, EncodedKey, Report

MAX_NAMESPACES = 100  # that a node names by their size, and as many by their reads
MAX_REPORTED_KEYS = 50  # hot ones, and as many large ones


@dataclass(frozen=True, slots=True)
class Usage:
    """One namespace; None stands for all that are not named. Sizes are those of keys and values,
    before compression. ``hottest_per_s``: the recent reads of its most read key. ``expiring``: the
    entries that have a time to live.

    Only with a quota: ``charged_bytes`` count against ``limit_bytes``, and ``evicted`` entries and
    ``refused`` writes are those that the limit has caused."""

    namespace: Annotated[bytes, Size(MAX_NAMESPACE_BYTES)] | None
    entries: Unsigned = 0
    size_bytes: Unsigned = 0
    largest_bytes: Unsigned = 0
    hits: Unsigned = 0
    misses: Unsigned = 0
    hottest_per_s: float = 0.0
    expiring: Unsigned = 0
    limit_bytes: Unsigned = 0
    charged_bytes: Unsigned = 0
    evicted: Unsigned = 0
    refused: Unsigned = 0
    denied: Unsigned = 0  # requests that lacked the right to it

    def __add__(self, other: Usage) -> Usage:
        return Usage(
            self.namespace,
            self.entries + other.entries,
            self.size_bytes + other.size_bytes,
            max(self.largest_bytes, other.largest_bytes),
            self.hits + other.hits,
            self.misses + other.misses,
            max(self.hottest_per_s, other.hottest_per_s),
            self.expiring + other.expiring,
            max(self.limit_bytes, other.limit_bytes),
            self.charged_bytes + other.charged_bytes,
            self.evicted + other.evicted,
            self.refused + other.refused,
            self.denied + other.denied,
        )


@dataclass(frozen=True, slots=True)
class NodeUsage:
    """``held``: the entries of the slots that the node owns under ``ring_version``, as they were
    ``age_s`` ago; None if it has not counted them yet. ``is_lacking``: some were in a tier that
    is out, or only on a replica. ``is_counting``: a count that somebody has asked for is not over.
    ``read``: the reads that it has answered. ``hot`` (reads a second) and ``big`` (bytes of the
    value) are empty in the answer to USAGE. ``limited``: the namespaces that have a quota."""

    ring_version: Unsigned = 0
    age_s: float | None = None
    is_counting: bool = False
    is_sampled: bool = False
    is_lacking: bool = False
    held: Annotated[tuple[Usage, ...], Size(MAX_NAMESPACES + 1)] = ()
    read: Annotated[tuple[Usage, ...], Size(MAX_NAMESPACES + 1)] = ()
    hot: Annotated[tuple[tuple[EncodedKey, float], ...], Size(MAX_REPORTED_KEYS)] = ()
    big: Annotated[tuple[tuple[EncodedKey, Unsigned], ...], Size(MAX_REPORTED_KEYS)] = ()
    limited: Annotated[tuple[Usage, ...], Size(MAX_QUOTAS)] = ()
    denied: Annotated[tuple[Usage, ...], Size(MAX_NAMESPACES + 1)] = ()

    def only(self, may_read: Callable[[bytes | None], bool]) -> NodeUsage:
        """With the figures of the namespaces that somebody may read, and without keys."""
        lists: dict[str, Any] = {
            name: tuple(one for one in rows if type(one) is Usage and may_read(one.namespace))
            for name in self.__match_args__
            if type(rows := getattr(self, name)) is tuple
        }
        return replace(self, **lists)

    def without_names(self) -> NodeUsage:
        """With only the totals of all namespaces."""
        held, read, denied = (
            (sum(one, Usage(None)),) for one in (self.held, self.read, self.denied)
        )
        return replace(self.only(lambda _: False), held=held, read=read, denied=denied)


def encode_usage(usage: NodeUsage) -> Report:
    return Report(dumps(to_plain(usage)))


def decode_usage(result: object) -> NodeUsage:
    """ProtocolError unless ``result`` is a Report with valid figures."""
    if not isinstance(result, Report):
        raise ProtocolError("the answer is not a report of usage")
    try:
        return from_plain(NodeUsage, loads(result.data, MAX_HEADER_BYTES))
    except ValueError as error:
        raise ProtocolError(f"cannot decode a report of usage: {error}") from None
