"""A guest is one more replica of some slots, for as long as all writes reach it."""

from __future__ import annotations

from typing import Any

import pytest

from tiercluster.cluster.protocol.routing import SLOTS, holders, holders_and_guests
from tiercluster.tiermap import NodeStopped, ReplicaOutOfSync, SetGuestSlots, UseLedgers

from .command_log import DONE, STALE, Log

ALL = tuple(range(SLOTS))
GUEST = {"node": "n1", "incarnation": "i"}


def test_a_guest_comes_after_the_holders_and_replaces_none() -> None:
    log = Log()
    before = holders(log.map)
    assert log.commit(SetGuestSlots, slots=ALL, **GUEST) is DONE
    assert holders(log.map) == before
    assert list(holders_and_guests(log.map)) == [
        nodes if "n1" in nodes else (*nodes, "n1") for nodes in before
    ]
    assert log.map.holders_version == log.map.version


def test_the_map_knows_its_last_two_changes_of_holders() -> None:
    log = Log()
    log.commit(SetGuestSlots, slots=ALL, **GUEST)
    first = log.map.version
    log.commit(UseLedgers)
    log.commit(SetGuestSlots, slots=(), **GUEST)
    assert (log.map.previous_holders_version, log.map.holders_version) == (first, first + 2)


def test_only_slots_that_exist_can_be_visited() -> None:
    with pytest.raises(ValueError, match="from 0 to"):
        Log().commit(SetGuestSlots, slots=(SLOTS,), **GUEST)


def test_a_node_that_skips_the_end_of_a_visit_can_tell() -> None:
    log = Log()
    log.commit(SetGuestSlots, slots=ALL, **GUEST)
    assert not log.map.displaced_version
    log.commit(SetGuestSlots, slots=ALL[1:], **GUEST)
    assert log.map.displaced_version == log.map.version


@pytest.mark.parametrize(
    ("kind", "fields"), [(NodeStopped, {}), (ReplicaOutOfSync, {"by_incarnation": "i"})]
)
def test_a_member_that_misses_writes_is_no_guest(kind: Any, fields: dict[str, str]) -> None:
    log = Log()
    log.commit(SetGuestSlots, slots=ALL, **GUEST)
    assert log.commit(kind, **GUEST, **fields) is DONE
    assert not log.map.guests
    assert not log.map.displaced_version
    assert log.commit(SetGuestSlots, slots=ALL, **GUEST) is STALE
