"""What a node says about its namespaces (USAGE), and about its hot and large keys (TOP_KEYS)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Annotated, Any

from tiercluster.common.codec import Size, Unsigned, dumps, from_plain, loads, to_plain
from tiercluster.errors import protocol_error
from tiercluster.tiermap import MAX_QUOTAS
from tiercluster.values.limits import MAX_NAMESPACE_BYTES

from .messages import MAX_HEADER_BYTES, EncodedKey, Report

MAX_NAMESPACES = 100  # a node reports this many largest and this many most-read namespaces
MAX_REPORTED_KEYS = 50  # a node reports this many most-read and this many largest keys


@dataclass(frozen=True, slots=True)
class Usage:
    """The usage figures of one namespace. Sizes count keys and values before compression.

    Attributes:
        namespace: None for the total of all namespaces that are not listed separately.
        hottest_per_s: The recent reads per second of the most-read key.
        limit_bytes: The quota. This and the next three fields are set only if there is one.
        charged_bytes: The bytes that count against the quota.
        evicted: The number of entries evicted because of the quota.
        refused: The number of writes refused because of the quota.
    """

    namespace: Annotated[bytes, Size(MAX_NAMESPACE_BYTES)] | None
    entries: Unsigned = 0
    size_bytes: Unsigned = 0
    largest_bytes: Unsigned = 0
    hits: Unsigned = 0
    misses: Unsigned = 0
    hottest_per_s: float = 0.0
    limit_bytes: Unsigned = 0
    charged_bytes: Unsigned = 0
    evicted: Unsigned = 0
    refused: Unsigned = 0
    denied: Unsigned = 0  # requests that lacked the right to the namespace

    def __add__(self, other: Usage) -> Usage:
        """Combine two sets of figures: add up the counts, and keep the larger of each maximum."""
        return Usage(
            namespace=self.namespace,
            entries=self.entries + other.entries,
            size_bytes=self.size_bytes + other.size_bytes,
            largest_bytes=max(self.largest_bytes, other.largest_bytes),
            hits=self.hits + other.hits,
            misses=self.misses + other.misses,
            hottest_per_s=max(self.hottest_per_s, other.hottest_per_s),
            limit_bytes=max(self.limit_bytes, other.limit_bytes),
            charged_bytes=self.charged_bytes + other.charged_bytes,
            evicted=self.evicted + other.evicted,
            refused=self.refused + other.refused,
            denied=self.denied + other.denied,
        )


@dataclass(frozen=True, slots=True)
class NodeUsage:
    """One node's usage figures, by namespace.

    Attributes:
        age_s: How long ago ``held`` was counted; None before the first count.
        is_counting: A requested count is still running.
        is_lacking: The count has missed entries in a tier that is out, or only on a replica.
        held: The entries in the slots that the node owns under ``ring_version``.
        read: The reads that the node has answered.
        hot: The most-read keys, with their reads per second. Empty in the answer to USAGE.
        big: The keys of the largest values, with their bytes. Empty in the answer to USAGE.
        limited: The namespaces that have a quota.
    """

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
        """Return a copy with only the namespaces that ``may_read`` allows, and without keys."""
        lists: dict[str, Any] = {
            name: tuple(row for row in rows if type(row) is Usage and may_read(row.namespace))
            for name in self.__match_args__
            if type(rows := getattr(self, name)) is tuple
        }
        return replace(self, **lists)

    def without_names(self) -> NodeUsage:
        """Return a copy that has only totals, and reveals no namespace or key."""
        zero = Usage(namespace=None)
        without_lists = self.only(may_read=lambda _: False)
        return replace(
            without_lists,
            held=(sum(self.held, zero),),
            read=(sum(self.read, zero),),
            denied=(sum(self.denied, zero),),
        )


def encode_usage(usage: NodeUsage) -> Report:
    return Report(dumps(to_plain(usage)))


def decode_usage(result: object) -> NodeUsage:
    """Decode the answer to a `UsageQuery`, raising ProtocolError if it is malformed."""
    if not isinstance(result, Report):
        raise protocol_error("the node's reply is not a usage report")
    try:
        return from_plain(NodeUsage, loads(result.data, MAX_HEADER_BYTES))
    except ValueError as error:
        raise protocol_error(f"cannot decode a usage report: {error}") from None
