"""The checks of `doctor`: each finding is ok, warn or fail, with advice. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tiercluster.node.refill_status import RefillStatus
from tiercluster.tiermap import ON_ETCD, Event, Member, NodeState, TierMap
from tiercluster.units import short_size

from .cluster_view import Said, View
from .troubles import Runbook, new_voter_for, of_tiers

OK, WARN, FAIL = "ok", "warn", "fail"
LEVELS = (FAIL, WARN, OK)  # as they are printed
CLOCK_AHEAD_S = 2.0  # an event from further in the future means that clocks differ
FEW_FILES, ENOUGH_FILES = 1024, 4096
NEVER = "must never happen: save the data directories and report it"


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the diagnosis; ``advice`` is empty if the level is ok. ``see``: the heading of
    docs/operations.md that says more."""

    level: str
    check: str
    text: str
    advice: str = ""
    see: str = ""


def file_limit(limit: int) -> Finding:
    """Each connection needs two descriptors."""
    text = f"{limit} open files allowed"
    if limit < FEW_FILES:
        return Finding(FAIL, "file limit", text, f"ulimit -n {ENOUGH_FILES} before `start`")
    if limit < ENOUGH_FILES:
        return Finding(WARN, "file limit", text, f"ulimit -n {ENOUGH_FILES} for many clients")
    return Finding(OK, "file limit", text)


def cluster(view: View, events: Iterable[Event], now: float) -> Iterator[Finding]:
    """All findings about a cluster that answered."""
    yield _quorum(view)
    yield from _members(view)
    yield _versions(view)
    yield _digests(view)
    yield from _tiers(view)
    yield _clock(events, now)


def _quorum(view: View) -> Finding:
    newest = view.newest
    if newest.get("quorum"):
        return Finding(OK, "quorum", f"yes, leader {newest.get('leader') or 'not known here'}")
    note = f": {newest['note']}" if newest.get("note") else ""
    silent = [m.id for m in view.map.members if m.raft and m.id not in view.said]
    advice = f"start {', '.join(silent)}, or fix the network to them"
    if not silent:
        advice = (
            "all voters are running: fix the network between them, or did most lose their --data?"
        )
    if view.map.is_on_etcd:
        advice = "bring etcd back, or fix the network to it"
    return Finding(FAIL, "quorum", f"none{note}", advice, Runbook.NO_QUORUM)


def _members(view: View) -> Iterator[Finding]:
    for member in view.map.members:
        said = view.said.get(member.id)
        check = f"node {member.id}"
        if member.state is NodeState.DOWN:
            text = f"DOWN{': ' + member.reason if member.reason else ''}"
            advice = "check its log, and start it again with the same --id"
            if member.votes:
                advice += f"; if it will not come back: {new_voter_for(member.id)}"
            yield Finding(FAIL, check, text, advice, Runbook.NODE_SILENT)
        elif member.state is NodeState.UP and said is None:
            text = f"UP, but no answer from {member.address}"
            advice = "check its process, its log and the network between here and there"
            yield Finding(FAIL, check, text, advice, Runbook.NODE_SILENT)
        elif member.state is NodeState.UP and said is not None:
            yield _serving(member, said)
            if member.raft and not said.get("voting", True):
                yield _vote(member, str(said.get("note")))
            yield from _losses(member.id, said.get("counters", {}))


def _vote(member: Member, note: str) -> Finding:
    if member.raft == ON_ETCD:
        advice = "fix that: until then it learns decisions only from other members"
        return Finding(FAIL, f"etcd of {member.id}", note, advice, Runbook.NO_QUORUM)
    advice = "fix that: until then the cluster is one vote short"
    return Finding(FAIL, f"vote of {member.id}", f"does not vote: {note}", advice, Runbook.VOTER)


def removed_voters(tier_map: TierMap) -> Iterator[Finding]:
    """``tier_map`` must include the removed members."""
    for member in tier_map.voters:
        if member.state is NodeState.LEFT:
            text = "was removed and is still counted: the cluster is one vote short"
            yield Finding(
                FAIL, f"vote of {member.id}", text, new_voter_for(member.id), Runbook.VOTER
            )


def _serving(member: Member, said: Said) -> Finding:
    check, reason = f"node {member.id}", said.get("serving_reason") or "no reason given"
    if said.get("serving"):
        return Finding(OK, check, "UP and serving")
    advice = "wait a moment; if it persists, look at its log"
    if not member.has_tier:
        advice = f"`tiercluster node restore {member.id}` puts it back"
    return Finding(WARN, check, f"serves no keys: {reason}", advice, Runbook.NOT_SERVING)


def _losses(node: str, counters: Said) -> Iterator[Finding]:
    if (refill := RefillStatus.of(counters)).slots:
        advice = "bring its disk back" if refill.waits_for == "room" else "wait"
        advice += " before you stop or drain anything else"
        yield Finding(WARN, f"copies on {node}", refill.text, advice, Runbook.COPIES)
    if dropped := counters.get("dropped_disk_too_slow", 0):
        text = f"was too slow for {dropped:,} entries since {node} started"
        advice = "if the number grows: `df` and `iostat -x 1` there"
        yield Finding(WARN, f"disk of {node}", text, advice, Runbook.SLOW_DISK)
    if excess := counters.get("index_excess_bytes", 0):
        text = f"the index of its disk takes {short_size(excess)} more than hot and warm can spare"
        yield Finding(
            WARN, f"memory of {node}", text, "raise --warm, or lower --cold", Runbook.SIZES
        )
    if stale := counters.get("copies_stale", 0):
        text = f"{node} has found {stale} that are older than the owner's entry"
        yield Finding(FAIL, "copies", text, NEVER, Runbook.DIGESTS)


def _versions(view: View) -> Finding:
    versions = {node: int(said.get("version", 0)) for node, said in view.said.items()}
    newest = max(versions.values(), default=0)
    behind = [f"{node} at {v}" for node, v in sorted(versions.items()) if v < newest]
    if not behind:
        return Finding(OK, "map version", f"{newest} everywhere")
    advice = "normal for a moment after a change; if it persists, a member is cut off"
    return Finding(WARN, "map version", f"{newest}, but {', '.join(behind)}", advice)


def _digests(view: View) -> Finding:
    seen: dict[int, dict[str, list[str]]] = {}
    for node, said in sorted(view.said.items()):
        if said.get("digest"):
            same_version = seen.setdefault(int(said.get("version", 0)), {})
            same_version.setdefault(str(said["digest"]), []).append(node)
    for version, digests in seen.items():
        if len(digests) > 1:
            parties = " against ".join(", ".join(nodes) for nodes in digests.values())
            return Finding(
                FAIL,
                "map digest",
                f"differs at version {version}: {parties}",
                NEVER,
                Runbook.DIGESTS,
            )
    for node, said in sorted(view.said.items()):
        if said.get("digest_mismatches"):
            text = f"{node} has found {said['digest_mismatches']} mismatches since it started"
            return Finding(FAIL, "map digest", text, NEVER, Runbook.DIGESTS)
    return Finding(OK, "map digest", "identical for equal versions")


def _tiers(view: View) -> Iterator[Finding]:
    found = list(of_tiers(view))
    for one in found:
        level = FAIL if one.is_grave else WARN
        yield Finding(level, f"tier {one.ref}", one.text, one.advice, one.see)
    present = [m for m in view.map.members if m.state is NodeState.UP and m.id in view.said]
    sick = {one.ref.partition("/")[0] for one in found}
    yield Finding(OK, "tiers", f"all in service on {len(present) - len(sick)} nodes")


def _clock(events: Iterable[Event], now: float) -> Finding:
    latest = max(events, key=lambda event: event.time, default=None)
    ahead = latest.time - now if latest else 0.0
    if latest is None or ahead < CLOCK_AHEAD_S:
        return Finding(OK, "clock", "no event comes from the future")
    advice = "run NTP on all machines: expiry across restarts and event times rely on it"
    return Finding(
        WARN, "clock", f"{latest.by} is {ahead:.0f} s ahead of this machine", advice, Runbook.CLOCK
    )
