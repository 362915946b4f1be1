"""The Raft logs and snapshots of each release lead to the same tier maps as they did then."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tiercluster.tiermap import (
    AdminState,
    DrainMode,
    MapState,
    ReasonCode,
    TierMap,
    apply_frame,
    decode_map,
    decode_state,
)

from .map_logs import read_logs
from .releases import HERE

ARCHIVES = sorted(HERE.glob("maps-*.xz"))
FORMAT_3 = HERE / "maps-0.1.0+25bbd2de.xz"


def without_wording(tier_map: TierMap) -> TierMap:
    members = tuple(
        replace(member, reason="", tiers=tuple(replace(tier, reason="") for tier in member.tiers))
        for member in tier_map.members
    )
    return replace(tier_map, members=members)


def codes_of_events(state: MapState) -> list[tuple[int, str, ReasonCode | None]]:
    return [(event.version, event.ref, event.reason_code) for event in state.events]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: path.stem)
def test_a_voter_that_replays_a_log_agrees_with_one_that_has_a_snapshot(archive: Path) -> None:
    for log in read_logs(archive):
        state = decode_state(log.first_state)
        for step in log.steps:
            state = apply_frame(state, step.command)
            assert without_wording(state.map) == without_wording(decode_map(step.map))
        assert codes_of_events(state) == codes_of_events(decode_state(log.last_state))


def test_a_drain_of_format_3_goes_on_in_the_same_mode() -> None:
    maps = [decode_map(step.map) for log in read_logs(FORMAT_3) for step in log.steps[::4]]
    modes = {
        (record.reason, record.drain_mode)
        for tier_map in maps
        for _, record in tier_map.refs()
        if record.admin is AdminState.DRAINING and record.reason.startswith("drain")
    }
    assert modes == {
        ("drain requested", DrainMode.NORMAL),
        ("drain forced", DrainMode.FORCED),
        ("drain forced; no other node takes what is left", DrainMode.GIVEN_UP),
    }
