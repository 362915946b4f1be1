"""The machines and tiers as rows that can be sorted and filtered. Pure."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from tiercluster.cli.admin.documents import (
    SILENT,
    Sums,
    hit_ratio,
    is_exception,
    reason_of,
    state_of,
    sums_of,
)
from tiercluster.common.units import short_size
from tiercluster.node.health.machines import FEW_MEMBERS, Machine, is_grouped, machines
from tiercluster.node.health.view import View
from tiercluster.tiermap import Member, TierRef, TierState


@dataclass(frozen=True, slots=True)
class Row:
    """One tier, or the sums of a machine. ``rate``: its lookups a second; None if not known.
    ``place``: its number in the list. The numbers mean nothing unless ``is_known``. ``within``: the
    machine that has to be open for it to be listed."""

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
    place: int = 0
    within: str = ""

    @property
    def is_machine(self) -> bool:
        return "/" not in self.ref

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
    Column("capacity", 9, lambda r: short_size(r.capacity), lambda r: r.capacity),
    Column("hits", 7, lambda r: hit_ratio(r.hits, r.misses), lambda r: r.hit_ratio),
    Column(
        "lookups/s",
        10,
        lambda r: "-" if r.rate is None else f"{r.rate:,.0f}",
        lambda r: r.rate or 0.0,
    ),
)


def rows_of(view: View, rates: Mapping[str, float]) -> tuple[Row, ...]:
    """All tiers of a view, each machine's below its sums if machines are shown."""
    found, rows = machines(view.map), list[Row]()
    has_sums = is_grouped(found)
    is_folded = has_sums and len(view.map.present) > FEW_MEMBERS
    for machine in found:
        sums = sums_of(view, machine)
        rows += [_machine_row(machine, sums, rates.get(machine.name))] if has_sums else []
        for row in (row for member in machine.members for row in _tier_rows(view, member, rates)):
            is_hidden = is_folded and not is_exception(row.state, sums)
            rows.append(replace(row, within=machine.name) if is_hidden else row)
    return tuple(replace(row, place=place) for place, row in enumerate(rows))


def _machine_row(machine: Machine, sums: Sums, rate: float | None) -> Row:
    places = (("zone", machine.zone), ("host", machine.host))
    about = [f"{kind} {name}" for kind, name in places if name]
    about.append(f"{sums.up} of {len(machine.members)} {machine.parts} up")
    return Row(
        ref=machine.name,
        state=sums.state,
        is_known=sums.up > 0,
        entries=sums.entries,
        bytes=sums.bytes,
        capacity=sums.capacity_bytes,
        hits=sums.hits,
        misses=sums.misses,
        rate=rate,
        reason=", ".join(about),
    )


def _tier_rows(view: View, member: Member, rates: Mapping[str, float]) -> Iterator[Row]:
    answers = member.id in view.statuses
    for record in member.tiers:
        ref, state = str(TierRef(member.id, record.tier)), state_of(member, record)
        report = view.tier(member.id, record.tier)
        yield Row(
            ref=ref,
            state=SILENT if state is TierState.UP and not answers else str(state),
            is_known=answers,
            entries=report.entries,
            bytes=report.bytes,
            capacity=report.capacity_bytes,
            hits=report.hits,
            misses=report.misses,
            rate=rates.get(ref),
            reason=reason_of(member, record),
        )


def shown(
    rows: Iterable[Row], wanted: str, sort: int, is_reversed: bool, opened: Container[str] = ()
) -> tuple[Row, ...]:
    """The rows whose tier or state contains ``wanted``, sorted by this column. Without a filter,
    tiers that are well are listed only if their machine is ``opened``."""
    column, text = COLUMNS[sort], wanted.lower()
    if text:
        found = [row for row in rows if text in f"{row.ref} {row.state}".lower()]
    else:
        found = [row for row in rows if not row.within or row.within in opened]
    highest_first = (column.is_number) != is_reversed
    return tuple(sorted(found, key=column.rank, reverse=highest_first))


def lookups_per_s(before: View, after: View, seconds: float) -> dict[str, float]:
    """Lookups per second by tier ref, and by machine. Omits tiers that did not answer, and those
    whose counters went back (a restart)."""
    old, new = _lookups(before), _lookups(after)
    rates = {
        ref: (count - old[ref]) / seconds
        for ref, count in new.items()
        if ref in old and count >= old[ref] and seconds > 0
    }
    found = machines(after.map)
    for machine in found if is_grouped(found) else ():  # every lookup begins in hot
        if its := [rates[ref] for m in machine.members if (ref := f"{m.id}/hot") in rates]:
            rates[machine.name] = sum(its)
    return rates


def _lookups(view: View) -> dict[str, int]:
    return {
        f"{node}/{report.tier}": report.hits + report.misses
        for node, status in view.statuses.items()
        for report in status.tiers
    }
