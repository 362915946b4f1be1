"""The tiers as rows that can be sorted and filtered. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from tiercluster.cli.admin.documents import cluster_document, hit_ratio, tier_list_document
from tiercluster.node.health.view import View
from tiercluster.units import short_size

SILENT = "no answer"  # the state of a tier whose node is UP in the map and does not answer


@dataclass(frozen=True, slots=True)
class Row:
    """One tier. ``rate``: its lookups a second; None if not known. ``place``: its number in the
    map. The numbers mean nothing unless ``is_known``."""

    ref: str
    state: str
    is_known: bool
    entries: int
    bytes: int
    capacity: int
    hits: int
    misses: int
    rate: float | None
    reason: str
    place: int

    @property
    def hit_ratio(self) -> float:
        return self.hits / max(1, self.hits + self.misses)


@dataclass(frozen=True, slots=True)
class Column:
    """``text`` formats a row's cell, ``rank`` is its sort key. Numbers are right-aligned and sorted
    in descending order."""

    name: str
    width: int
    text: Callable[[Row], str]
    rank: Callable[[Row], float | str]
    is_number: bool = True
    needs_node: bool = True


COLUMNS = (
    Column("tier", 16, lambda r: r.ref, lambda r: r.place, False, False),
    Column("state", 10, lambda r: r.state, lambda r: r.state, False, False),
    Column("entries", 10, lambda r: f"{r.entries:,}", lambda r: r.entries),
    Column("size", 9, lambda r: short_size(r.bytes), lambda r: r.bytes),
    Column("of", 9, lambda r: short_size(r.capacity), lambda r: r.capacity),
    Column("hits", 7, lambda r: hit_ratio(r.hits, r.misses), lambda r: r.hit_ratio),
    Column(
        "lookups/s",
        10,
        lambda r: "-" if r.rate is None else f"{r.rate:,.0f}",
        lambda r: r.rate or 0.0,
    ),
)


def rows_of(view: View, rates: Mapping[str, float]) -> tuple[Row, ...]:
    """All tiers of a view, in the order of the map."""
    silent = {m.id for m in view.map.members if m.id not in view.statuses}
    rows = []
    for place, tier in enumerate(tier_list_document(view)):
        is_silent = tier["ref"].partition("/")[0] in silent
        rows.append(
            Row(
                ref=tier["ref"],
                state=SILENT if is_silent and tier["state"] == "UP" else tier["state"],
                is_known=not is_silent,
                entries=tier["entries"],
                bytes=tier["bytes"],
                capacity=tier["capacity_bytes"],
                hits=tier["hits"],
                misses=tier["misses"],
                rate=rates.get(tier["ref"]),
                reason=tier["reason"],
                place=place,
            )
        )
    return tuple(rows)


def shown(rows: Iterable[Row], wanted: str, sort: int, is_reversed: bool) -> tuple[Row, ...]:
    """The rows whose tier or state contains ``wanted``, sorted by this column."""
    column, text = COLUMNS[sort], wanted.lower()
    found = [row for row in rows if text in f"{row.ref} {row.state}".lower()]
    highest_first = (column.is_number) != is_reversed
    return tuple(sorted(found, key=column.rank, reverse=highest_first))


def lookups_per_s(before: View, after: View, seconds: float) -> dict[str, float]:
    """Lookups per second by tier ref. Omits tiers that did not answer, and those whose counters
    went back (a restart)."""
    old, new = _lookups(before), _lookups(after)
    return {
        ref: (count - old[ref]) / seconds
        for ref, count in new.items()
        if ref in old and count >= old[ref] and seconds > 0
    }


def _lookups(view: View) -> dict[str, int]:
    return {
        tier["ref"]: tier["hits"] + tier["misses"]
        for node in cluster_document(view)["nodes"]
        if node["id"] in view.statuses
        for tier in node["tiers"]
    }
