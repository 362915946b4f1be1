"""What a node knows of the locks of slots that it does not serve, and when that is all. Pure.

Each node keeps the newest `Record` of each slot that it has made or heard of. A record is dated by
a map version, and is the truth for a later owner if no change of a lock can lie in between:

    it reaches up to the version at which that owner gained the slot (the usual move), or
    all members have reported, and none has forgotten anything after it (a whole restart)

Members report when they lose slots, when they stop, and when they are asked. A process that stops
cleanly leaves its report to the next one, so only a crash makes a node forget.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from tiercluster.cluster.routing.ring import SLOTS, slot_of
from tiercluster.cluster.wire import EVER, MAX_TTL_S, Locks
from tiercluster.tiermap import Member, NodeState, process_of

MAX_TOLD = 5000  # locks in one message, and so in one slot
MAX_KEPT = 200_000  # locks in all records; a report that would exceed it is not taken


@dataclass(frozen=True, slots=True)
class Held:
    """``holder``: a number that the client chose before it asked; 0: none."""

    version: int
    holder: int
    expires: float


class Record(NamedTuple):
    """Of the changes made under maps before version ``exact``, ``locks`` lacks none. Of those made
    before version ``through``, no record lacks one of the last ``clear_s`` seconds in which the
    slot was served. The two versions differ once an owner that had no record has served for a whole
    lease."""

    exact: int
    locks: Mapping[bytes, Held]
    through: int
    clear_s: float


class _Report(NamedTuple):
    process: str
    version: int
    forgot: int
    slots: frozenset[int]


class Records:
    """``forgot``: under maps before this version, this node may have changed locks that it does not
    remember. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.of = [Record(0, {}, 0, 0.0)] * SLOTS
        self.forgot = EVER
        self._reports: dict[str, _Report] = {}

    def forgotten_by(self, member: Member, slot: int, gained: int) -> int | None:
        """The version before which this member may have made changes in the slot that no record
        here has; None: it runs, and has not reported since version ``gained``."""
        report = self._reports.get(member.id)
        is_told = report is not None and report.process == member.process and slot in report.slots
        if report is not None and is_told and report.version >= gained:
            return report.forgot
        return None if member.state is NodeState.UP else member.since_version

    def keep_reports_of(self, members: Iterable[Member]) -> None:
        self._reports = {m.id: self._reports[m.id] for m in members if m.id in self._reports}

    def hear(self, said: Locks, now: float) -> None:
        """Take a member's report."""
        kept = sum([len(record.locks) for record in self.of])
        if kept + len(said.keys) <= MAX_KEPT and _is_whole(said):
            self.merge(said, now)
            process, slots = process_of(said.incarnation), frozenset(said.slots)
            known = self._reports.get(said.node)
            if known is not None and (known.process, known.version) == (process, said.version):
                slots |= known.slots  # another page: one request may need several at once
            self._reports[said.node] = _Report(process, said.version, said.forgot, slots)

    def merge(self, said: Locks, said_at: float) -> None:
        """Keep the newer records. The time since ``said_at`` counts against the locks."""
        locks = _by_slot(said, said_at)
        rows = zip(said.slots, said.exact, said.through, said.clear_ms, strict=True)
        for slot, exact, through, clear_ms in rows:
            if exact > self.of[slot].exact:
                self.of[slot] = self.of[slot]._replace(exact=exact, locks=locks.get(slot, {}))
            if through > self.of[slot].through:
                clear_s = inf if clear_ms >= EVER else clear_ms / 1000
                self.of[slot] = self.of[slot]._replace(through=through, clear_s=clear_s)

    def page(self, slots: Sequence[int], wanted: int | None) -> list[int]:
        """Those of the slots that share a message with ``wanted``, else with the newest record. No
        two pages have a lock in common, so few questions fetch them all."""
        pages: list[list[int]] = [[]]
        room = MAX_TOLD
        for slot in sorted(slots, key=lambda slot: -self.of[slot].exact):
            if (count := len(self.of[slot].locks)) > room:
                pages.append([])
                room = MAX_TOLD
            pages[-1].append(slot)
            room -= count
        chosen = set(next((page for page in pages if wanted in page), pages[0]))
        return [slot for slot in slots if slot in chosen or not self.of[slot].locks]

    def report(self, me: Member, version: int, slots: Iterable[int], now: float) -> Locks:
        slots = tuple(slots)
        records = [self.of[slot] for slot in slots]
        locks = [pair for record in records for pair in record.locks.items()]
        return Locks(
            node=me.id,
            incarnation=me.incarnation,
            version=version,
            forgot=self.forgot,
            slots=slots,
            exact=tuple([record.exact for record in records]),
            through=tuple([record.through for record in records]),
            clear_ms=tuple([_ms(record.clear_s) for record in records]),
            keys=tuple([key for key, _ in locks]),
            versions=tuple([held.version for _, held in locks]),
            holders=tuple([held.holder for _, held in locks]),
            # Rounded up: the next owner must not treat a held lock as expired.
            left_ms=tuple([_ms(held.expires - now + 0.001) for _, held in locks]),
        )

    def sweep(self, slot: int, now: float) -> None:
        if self.of[slot].locks:
            self.of[slot] = self.of[slot]._replace(locks=alive(self.of[slot].locks, now))


def alive(locks: Mapping[bytes, Held], now: float) -> dict[bytes, Held]:
    return {key: held for key, held in locks.items() if held.expires > now}


def _ms(seconds: float) -> int:
    return EVER if seconds > 2 * MAX_TTL_S else int(seconds * 1000) if seconds > 0 else 0


def _is_whole(said: Locks) -> bool:
    of_slots = {*map(len, (said.slots, said.exact, said.through, said.clear_ms))}
    of_locks = {*map(len, (said.keys, said.versions, said.holders, said.left_ms))}
    return len(of_slots) == len(of_locks) == 1 and all(0 <= slot < SLOTS for slot in said.slots)


def _by_slot(said: Locks, said_at: float) -> dict[int, dict[bytes, Held]]:
    slots: dict[int, dict[bytes, Held]] = {}
    rows = zip(said.keys, said.versions, said.holders, said.left_ms, strict=True)
    for key, version, holder, left_ms in rows:
        expires = said_at + min(left_ms / 1000, MAX_TTL_S)
        slots.setdefault(slot_of(key), {})[key] = Held(version, holder, expires)
    return slots
