"""The state machine under any commands in any order: the invariants after each one."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.harness.lifecycle import violations
from tiercluster.cluster.protocol.routing import holders
from tiercluster.tiermap import (
    TIERS,
    AdminState,
    Barrier,
    Command,
    Drain,
    DrainMode,
    Health,
    MapState,
    NodeState,
    OutcomeCode,
    TierFailed,
    TierMap,
    TierRecovered,
    apply,
    decode_command,
    decode_delta,
    decode_map,
    decode_state,
    diff,
    encode_command,
    encode_delta,
    encode_map,
    encode_state,
    patch,
)
from tiercluster.tiermap.machine.guard import Guard, unavailable

from .map_plans import STARTS, Plan, applied, history, plans

several = settings(max_examples=40)


@several
@given(STARTS, plans)
def test_the_invariants_of_the_map_hold_after_every_command(state: MapState, plan: Plan) -> None:
    check_all(state, history(state, plan))


def check_all(state: MapState, commands: list[Command]) -> None:
    for command in commands:
        before, state = state, apply(state, command)
        check_step(before, command, state)
        check_state(state)


def check_step(before: MapState, command: Command, after: MapState) -> None:
    changed = after.map != before.map
    assert after.map.version == before.map.version + changed
    assert (after.map.digest != before.map.digest) == changed
    assert after.outcomes[:-1] == before.outcomes
    outcome = after.outcomes[-1]
    assert (outcome.command_id, outcome.version) == (command.id, after.map.version)
    assert outcome.reason
    check_outcome(changed, command, outcome.code)
    check_ring_version(before.map, after.map)
    assert not list(violations(before.map, command, after.map))
    check_events(before, after)
    check_generations(before.map, command, after.map)
    check_drain_modes(before.map, after.map)
    check_out_of_sync(before.map, after.map)
    check_displacement(before.map, after.map)
    if before.map.members:
        assert after.map.max_unavailable == before.map.max_unavailable
        assert after.map.replicas == before.map.replicas
    if not getattr(command, "force", False):
        check_guard(before.map, command, after.map)


def check_drain_modes(before: TierMap, after: TierMap) -> None:
    """Exactly the draining tiers have a mode, and no forced drain becomes a normal one."""
    earlier_modes = {ref: record.drain_mode for ref, record in before.refs()}
    for ref, record in after.refs():
        assert (record.drain_mode is not None) == (record.admin is AdminState.DRAINING)
        if record.drain_mode is DrainMode.NORMAL:
            assert earlier_modes.get(ref) in (None, DrainMode.NORMAL)


def check_out_of_sync(before: TierMap, after: TierMap) -> None:
    earlier = {m.id: m for m in before.members}
    for member in after.members:
        was = earlier.get(member.id)
        is_further = not set(member.out_of_sync) <= set(was.out_of_sync if was else ())
        # A node that missed this map can tell from a later one that a member was out of sync. So
        # can the next process, which finds that node's disk.
        known = was.out_of_sync_version if was else 0
        assert member.out_of_sync_version == (after.version if is_further else known)


def check_displacement(before: TierMap, after: TierMap) -> None:
    """A node that skips this map trusts what `TierMap.has_kept_slots` says."""
    kept = {m.id for m in after.serving if after.has_kept_slots(m.id, before)}
    if kept and not after.is_stopped:
        for was, now in set(zip(holders(before), holders(after), strict=True)):
            assert kept.intersection(was) <= set(now)


def check_copies(tier_map: TierMap) -> None:
    if tier_map.is_stopped:  # roles are as they were at the stop, and are checked after it
        return
    known = {m.id for m in tier_map.members}
    up = {m.id for m in tier_map.members if m.state is NodeState.UP}
    some_serve = any(m.serves for m in tier_map.members)
    for member in tier_map.members:
        assert set(member.out_of_sync) <= up - {member.id}
        assert list(member.out_of_sync) == sorted(set(member.out_of_sync))
        assert set(member.catching_up) <= known - {member.id, *member.out_of_sync}
        assert list(member.catching_up) == sorted(set(member.catching_up))
        # A backfilling member can hold entries, and there is a member to backfill from.
        assert not member.backfilling or (member.can_hold_entries and some_serve)


def check_outcome(changed: bool, command: Command, code: OutcomeCode) -> None:
    if code is OutcomeCode.DONE:
        assert changed or isinstance(command, Barrier)
    elif code is OutcomeCode.REFUSED:
        assert not changed or isinstance(command, TierFailed)  # marked suspect
    else:
        assert not changed


def check_ring_version(before: TierMap, after: TierMap) -> None:
    def owners(tier_map: TierMap) -> object:
        serving = [(m.id, m.incarnation) for m in tier_map.members if m.serves]
        return tier_map.ring, serving, tier_map.is_stopped

    moved = owners(before) != owners(after)
    assert after.ring_version == (after.version if moved else before.ring_version)


def shown_states(tier_map: TierMap) -> dict[str, str]:
    nodes = {m.id: m.state.value for m in tier_map.members}
    nodes["cluster"] = "STOPPED" if tier_map.is_stopped else "RUNNING"
    return nodes | {str(ref): record.state.value for ref, record in tier_map.refs()}


def votes(tier_map: TierMap) -> dict[str, str]:
    return {m.id: "VOTER" if m.raft else "NON_VOTER" for m in tier_map.members}


def check_events(before: MapState, after: MapState) -> None:
    every = after.events[len(before.events) :]
    assert after.events[: len(before.events)] == before.events
    assert all(event.version == after.map.version for event in every)
    about_votes = [event for event in every if event.to_state in {"VOTER", "NON_VOTER"}]
    had, has = votes(before.map), votes(after.map)
    assert all(
        event.from_state == had[event.ref] != has[event.ref] == event.to_state
        for event in about_votes
    )
    about_quotas = [event for event in every if event.to_state in {"LIMITED", "UNLIMITED"}]
    assert len(about_quotas) == (before.map.quotas != after.map.quotas)
    losses = [event for event in every if event.to_state == "LOST"]
    keepers = {m.id for m in (*before.map.members, *after.map.members) if m.keeps_last_copies}
    assert {event.ref for event in losses} <= keepers
    new = [event for event in every if event not in about_votes + about_quotas + losses]
    shown = shown_states(after.map)
    assert all(shown[event.ref] == event.to_state for event in new)
    was = shown_states(before.map)
    assert all(was.get(event.ref, "LEFT") == event.from_state for event in new)
    # Every visible change has its event.
    moved = {ref for ref, state in shown.items() if was.get(ref, state) != state}
    assert moved <= {event.ref for event in new}


def check_generations(before: TierMap, command: Command, after: TierMap) -> None:
    kept = set()
    if isinstance(command, TierRecovered):
        kept = {(command.ref.node, tier) for tier, _, keep in command.about if keep}
    for ref, record in before.refs():
        now = after.record(ref)
        assert now is not None
        assert now.generation >= record.generation
        if record.admin is AdminState.DRAINING and record.health is not Health.UP:
            # It may have the only copies, or be closed by now: its node's probes decide.
            is_kept = now.admin is AdminState.IN and now.generation == record.generation
            assert not is_kept or now.health is Health.RECOVERING
        if not record.is_readable and now.is_usable and ref.tier is not TIERS[2]:
            # A restored memory tier has a new generation, unless its node proved that it forgot
            # nothing.
            assert now.generation > record.generation or (ref.node, ref.tier) in kept


def check_guard(before: TierMap, command: Command, after: TierMap) -> None:
    if not isinstance(command, TierFailed | Drain):
        return
    members = sum(m.state is not NodeState.LEFT for m in after.members)
    for tier in TIERS:
        out = set(unavailable(after, tier))
        if out - set(unavailable(before, tier)):
            assert len(out) <= max(1, int(members * after.max_unavailable + 1e-9))


def check_state(state: MapState) -> None:
    check_copies(state.map)
    up = {m.id for m in state.map.members if m.state is NodeState.UP}
    present = [m for m in state.map.members if m.state is not NodeState.LEFT]
    allowed_out, grantors = Guard.of(state.map).allowed_out(len(present)), state.map.lease_grantors
    assert [m.id for m in state.map.members] == sorted({m.id for m in state.map.members})
    for member in state.map.members:
        reporters = set(member.unreachable_by)
        assert len(reporters) == len(member.unreachable_by)
        assert reporters <= up.intersection(grantors) - {member.id}
        assert member.id in up or not reporters
        assert set(member.long_unreachable_by) <= reporters
        # A member that is still backfilling, or is drained, also counts as out.
        is_full = sum(not m.serves for m in present if m is not member) >= allowed_out
        is_saving = state.map.is_stopped and member.stopping  # docs/internals/protocol.md
        counting = member.long_unreachable_by if is_full or is_saving else member.unreachable_by
        assert 2 * len(counting) < len(grantors) or not counting
        for record in member.tiers:
            if record.admin is AdminState.DRAINING:
                assert member.id in up or state.map.is_stopped  # it continues after the stop
            if record.suspect:
                assert record.health is Health.UP
            assert record.since_version <= state.map.version


@pytest.mark.slow
@several
@given(STARTS, plans)
def test_a_replay_from_frames_gives_the_same_state_and_the_state_crosses_as_a_frame(
    start: MapState, plan: Plan
) -> None:
    sent = history(start, plan)
    state = applied(start, sent)
    assert applied(start, [decode_command(encode_command(c)) for c in sent]) == state
    assert decode_state(encode_state(state)) == state
    assert decode_map(encode_map(state.map)) == state.map


@pytest.mark.slow
@several
@given(STARTS, plans, st.integers(0, 49))
def test_a_snapshot_in_between_changes_nothing(start: MapState, plan: Plan, cut: int) -> None:
    sent = history(start, plan)
    restored = decode_state(encode_state(applied(start, sent[:cut])))
    assert applied(restored, sent[cut:]) == applied(start, sent)


@pytest.mark.slow
@several
@given(STARTS, plans, st.lists(st.tuples(st.integers(0, 49), st.integers(0, 49)), max_size=20))
def test_commands_delivered_twice_or_late_again_do_no_harm(
    start: MapState, plan: Plan, repeats: list[tuple[int, int]]
) -> None:
    sent = history(start, plan)
    clean = applied(start, sent)
    noisy = [
        again
        for i, command in enumerate(sent)
        for again in (
            command,
            *(sent[old] for at, old in repeats if at == i and old <= i),
        )
    ]
    assert applied(start, noisy) == clean


@pytest.mark.slow
@several
@given(STARTS, plans)
def test_a_command_again_under_another_id_finds_nothing_left_to_do(
    state: MapState, plan: Plan
) -> None:
    for command in history(state, plan):
        state = apply(state, command)
        again = apply(state, replace(command, id=f"again {command.id}"))
        assert again.map == state.map
        assert again.events == state.events


@pytest.mark.slow
@several
@given(STARTS, plans, st.randoms(use_true_random=False))
def test_in_whatever_order_commands_arrive_every_step_is_sound(
    state: MapState, plan: Plan, order: object
) -> None:
    shuffled = history(state, plan)
    order.shuffle(shuffled)  # type: ignore[attr-defined]
    check_all(state, shuffled)


@pytest.mark.slow
@several
@given(STARTS, plans)
def test_a_delta_turns_any_earlier_map_into_any_later_one(state: MapState, plan: Plan) -> None:
    maps = [TierMap(), state.map]
    for command in history(state, plan):
        state = apply(state, command)
        maps.append(state.map)
    for old in maps[::5]:
        assert patch(old, decode_delta(encode_delta(diff(old, maps[-1])))) == maps[-1]
