"""The lines of `doctor`: the cluster's findings, what was found well, and its own checks. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tiercluster.node.health.findings import RULES, Kind, Level, Runbook, findings
from tiercluster.node.health.view import View
from tiercluster.tiermap import Event

OK, WARN, FAIL = "ok", "warn", "fail"
LEVELS = (FAIL, WARN, OK)  # as they are printed
CLOCK_AHEAD_S = 2.0  # an event from further in the future means that clocks differ
FEW_FILES, ENOUGH_FILES = 1024, 4096
ASIDE = (Kind.DRAINING, Kind.NODE_DRAINED)  # these may be about all tiers of a node


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """One line of the diagnosis; ``advice`` is empty if the level is ok. ``see``: the heading of
    docs/operations.md that says more."""

    level: str
    check: str
    text: str
    advice: str = ""
    see: str = ""


def file_limit(limit: int) -> Diagnosis:
    """Each connection needs two descriptors."""
    text = f"{limit} open files allowed"
    if limit < FEW_FILES:
        return Diagnosis(FAIL, "file limit", text, f"ulimit -n {ENOUGH_FILES} before `start`")
    if limit < ENOUGH_FILES:
        return Diagnosis(WARN, "file limit", text, f"ulimit -n {ENOUGH_FILES} for many clients")
    return Diagnosis(OK, "file limit", text)


def cluster(view: View, events: Iterable[Event], now: float) -> Iterator[Diagnosis]:
    """All lines about a cluster that answered."""
    well = _if_well(view)
    for one in findings(view):
        check = RULES[one.kind].topic.format(one.subject)
        well.pop(check, None)
        level = FAIL if one.level >= Level.FAILURE else WARN
        yield Diagnosis(level, check, one.text, one.advice, one.see or "")
    yield from (Diagnosis(OK, check, text) for check, text in well.items())
    yield _clock(events, now)


def _if_well(view: View) -> dict[str, str]:
    """What to say of a topic without a finding."""
    sick = {one.node for one in findings(view) if one.subject != one.node or one.kind in ASIDE}
    return {
        "quorum": f"yes, leader {view.leader or 'not known here'}",
        **{f"node {member.id}": "UP and serving" for member in view.map.present},
        "map version": f"{view.map.version} everywhere",
        "agreement": "maps of equal versions are identical, and no copy was found stale",
        "tiers": f"all in service on {len(view.statuses.keys() - sick)} nodes",
    }


def _clock(events: Iterable[Event], now: float) -> Diagnosis:
    latest = max(events, key=lambda event: event.time, default=None)
    ahead = latest.time - now if latest else 0.0
    if latest is None or ahead < CLOCK_AHEAD_S:
        return Diagnosis(OK, "clock", "no event comes from the future")
    advice = "run NTP on all machines: expiry across restarts and event times rely on it"
    return Diagnosis(
        WARN, "clock", f"{latest.by} is {ahead:.0f} s ahead of this machine", advice, Runbook.CLOCK
    )
