"""No decision of the tier map's state machine depends on the wording of a reason."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings

from tiercluster.tiermap import (
    Command,
    DiskExcluded,
    DiskIncluded,
    Drain,
    DrainStalled,
    MapState,
    NodeStopped,
    OutcomeCode,
    Tier,
    TierFailed,
    TierRef,
    apply,
)

from .map_plans import STARTS, Plan, history, plans, started

# Some of these texts once had a meaning for the state machine.
TEXTS = ["reworded", "stopped", "slow: 12 ms", "drain forced", "removed while UP"]
N1_COLD = TierRef("n1", Tier.COLD)


def reworded(state: MapState, text: str) -> MapState:
    """Replace every reason by the text. The digest is cleared, because it covers the texts."""
    members = []
    for member in state.map.members:
        tiers = tuple(replace(record, reason=text) for record in member.tiers)
        members.append(replace(member, reason=text, tiers=tiers))
    return MapState(
        map=replace(state.map, members=tuple(members), digest=""),
        events=tuple(replace(event, reason=text) for event in state.events),
        outcomes=tuple(replace(outcome, reason=text) for outcome in state.outcomes),
    )


def conclusions(state: MapState) -> list[object]:
    """Return what nodes conclude from the reasons in the map."""
    members = [member.has_stopped_cleanly for member in state.map.members]
    tiers = [(record.is_slow, record.is_forced) for _, record in state.map.refs()]
    return [members, tiers]


def apply_in_two_wordings(state: MapState, commands: list[Command], text: str) -> MapState:
    """Apply the commands as they are, and with every reason reworded, and compare each step."""
    other = state
    for command in commands:
        other_command = command
        if isinstance(command, TierFailed):
            other_command = replace(command, reason=text)
        state = apply(state, command)
        other = reworded(apply(reworded(other, text), other_command), text)
        assert other == reworded(state, text)
        assert conclusions(other) == conclusions(state)
    return state


@pytest.mark.slow
@settings(max_examples=40)
@given(STARTS, plans)
def test_rewording_changes_nothing_else_in_any_history(state: MapState, plan: Plan) -> None:
    apply_in_two_wordings(state, history(state, plan), "reworded")


@pytest.mark.parametrize("text", TEXTS)
def test_rewording_changes_no_decision_about_a_forced_drain(text: str) -> None:
    drain = Drain(id="drain", by="op", node="n1", tiers=(Tier.COLD,), force=True)
    commands: list[Command] = [
        drain,
        replace(drain, id="again"),
        DrainStalled(id="stalled", by="n1", node="n1", incarnation="i1", known_version=4),
        replace(drain, id="after it was given up"),
    ]
    state = apply_in_two_wordings(started(), commands, text)
    codes = [outcome.code for outcome in state.outcomes[-4:]]
    assert codes == [OutcomeCode.DONE, OutcomeCode.NOOP] * 2


def test_a_forced_drain_stays_forced_when_its_tier_fails() -> None:
    drain = Drain(id="drain", by="op", node="n1", tiers=(Tier.COLD,), force=True)
    failure = TierFailed(id="failed", by="n1", ref=N1_COLD, generation=1, reason="EIO")

    state = apply(apply(serving_cluster(), drain), failure)

    record = state.map.members[0].tier(Tier.COLD)
    assert record.reason == "EIO"
    assert record.is_forced


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("is_slow", [False, True])
def test_rewording_makes_no_tier_slow_and_no_stop_clean(text: str, is_slow: bool) -> None:
    commands: list[Command] = [
        TierFailed(id="failed", by="n1", ref=N1_COLD, generation=1, reason="", is_slow=is_slow),
        NodeStopped(id="stopped", by="n2", node="n2", incarnation="i1"),
    ]
    n1, n2, _ = apply_in_two_wordings(serving_cluster(), commands, text).map.members
    assert n1.tier(Tier.COLD).is_slow is is_slow
    assert (n1.has_stopped_cleanly, n2.has_stopped_cleanly) == (False, True)


@pytest.mark.parametrize("text", TEXTS)
def test_rewording_does_not_hide_the_event_of_a_refilled_disk(text: str) -> None:
    commands: list[Command] = [
        DiskExcluded(id="excluded_disks", by="n1", node="n1", incarnation="i1"),
        DiskIncluded(id="placed", by="n1", node="n1", known_version=4),
    ]
    state = apply_in_two_wordings(serving_cluster(), commands, text)
    assert [event.reason_code for event in state.events[-2:]] == ["disk_unplaced", "disk_placed"]


def serving_cluster() -> MapState:
    """Return a cluster of three members, all of which have finished their backfills."""
    state = started()
    members = tuple(replace(member, backfilling=False) for member in state.map.members)
    return replace(state, map=replace(state.map, members=members, old_ring=()))
