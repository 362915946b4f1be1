"""The supervisor's decisions, without processes."""

from __future__ import annotations

from dataclasses import replace
from signal import SIGKILL, SIGTERM
from typing import Any
from unittest.mock import ANY

from tiercluster.cli.run.children import Ended, Ready, Said, StopRequested
from tiercluster.cli.run.layout import Record, lay_out
from tiercluster.cli.run.supervision import (
    HUNG_CHECKS,
    LOADING_CHECKS,
    REMIND_S,
    STEADY_S,
    Announce,
    AskIfAlive,
    AskingFailed,
    CheckDue,
    Delete,
    Deleted,
    EndLoan,
    MapSeen,
    Remove,
    Save,
    Signal,
    Spawn,
    Supervision,
    TakeBack,
)
from tiercluster.node.control.actions import Log
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.member import VOTER, WEIGHT, Exit
from tiercluster.tiermap import TIERS, AdminState, Member, NodeState, TierMap, TierRecord

DRAINED = tuple(TierRecord(tier, admin=AdminState.OUT) for tier in TIERS)


class Machine:
    """A supervisor whose shards have just been started; ``had`` of them ran the last time."""

    def __init__(self, shards: int, had: int | None = None, kept: int = 0) -> None:
        had = had or shards
        before = Record(dict.fromkeys(range(had), ""), kept or had)
        self.layout = lay_out(NodeSettings(shards=str(shards)), before)
        self.core, self.now = Supervision(self.layout, 0.0), 0.0
        self.started = self.spawns(None)

    def tell(self, *events: object) -> list[Any]:
        actions = [action for event in events for action in self.core.handle(event, self.now)]
        return [action for action in actions if not isinstance(action, Log | Save)]

    def spawns(self, *events: object) -> list[str]:
        return [action.settings.id for action in self.tell(*events) if isinstance(action, Spawn)]

    def serving(self) -> Machine:
        ready = [Ready(shard.id) for shard in self.layout.nodes.values()]
        self.tell(*ready)
        if self.started != [action.node for action in ready]:
            self.tell(MapSeen(TierMap()), *ready)
        return self

    def map(self, *others: Member, **last: Any) -> MapSeen:
        """All shards are UP; ``last`` changes the last of them."""
        members = [Member(s.id, s.address, weight=s.weight) for s in self.layout.nodes.values()]
        return MapSeen(TierMap(members=(*members[:-1], replace(members[-1], **last), *others)))


def test_the_machine_is_ready_once_when_all_shards_are() -> None:
    machine = Machine(2)
    assert machine.started == ["n1", "n1.1"]
    assert machine.tell(Ready("n1.1")) == []
    assert machine.tell(Ready("n1", VOTER), None) == [Announce(is_voter=True)]


def test_new_shards_start_when_the_others_serve() -> None:
    machine = Machine(4, had=2)
    assert machine.started == ["n1", "n1.1"]
    assert machine.spawns(Ready("n1"), MapSeen(TierMap())) == []
    assert machine.spawns(Ready("n1.1"), MapSeen(TierMap())) == ["n1.2", "n1.3"]


def test_a_shard_that_keeps_dying_waits_twice_as_long_each_time_until_it_has_been_steady() -> None:
    machine, pauses = Machine(2).serving(), []
    for lived_s in (*[0] * 8, STEADY_S):
        machine.now += lived_s
        assert machine.tell(Ended("n1.1", -SIGKILL)) == []
        pauses.append(machine.core.due - machine.now)
        machine.now = machine.core.due
        assert machine.spawns(None) == ["n1.1"]
    assert pauses == [0.5, 1, 2, 4, 8, 16, 30, 30, 0.5]


def test_while_the_first_member_is_down_another_joins_through_the_voters_elsewhere() -> None:
    machine = Machine(2).serving()
    machine.tell(machine.map(Member("n2", "b:7701", raft="b:7801")), Ended("n1.1", 1))
    machine.now = 0.4
    machine.tell(Ended("n1", 1))
    machine.now = 0.5
    [spawn] = machine.tell(None)
    assert spawn.settings.join == "b:7701,127.0.0.1:7701"


def test_a_shard_that_cannot_start_ends_the_machine_with_its_reason() -> None:
    machine = Machine(2)
    said = Said("n1.1", "error", "no such key")
    assert machine.tell(said, Ended("n1.1", Exit.WRONG_SETTINGS)) == [Signal("n1", SIGTERM)]
    machine.tell(Ended("n1", Exit.TERMINATED))
    assert (machine.core.is_over, machine.core.code, machine.core.error) == (True, 2, "no such key")


def test_a_stop_signals_all_at_once_restarts_none_and_fails_if_one_does() -> None:
    machine = Machine(3).serving()
    machine.tell(Ended("n1.2", 1))
    assert machine.tell(StopRequested()) == [Signal("n1", SIGTERM), Signal("n1.1", SIGTERM)]
    machine.now = 100
    assert machine.tell(Ended("n1", Exit.TERMINATED), Ended("n1.1", -SIGKILL)) == []
    assert machine.core.is_over
    assert (machine.core.code, machine.core.error) == (1, "n1.1 was killed by signal 9")


def test_when_the_cluster_is_stopped_the_machine_ends_also_if_a_shard_was_down() -> None:
    machine = Machine(2).serving()
    machine.tell(Ended("n1.1", 1), Ended("n1", Exit.DONE))
    assert (machine.core.is_over, machine.core.code) == (True, 0)


def test_a_removed_shard_stays_away_and_the_machine_ends_with_the_last() -> None:
    machine = Machine(2).serving()
    machine.tell(Ended("n1.1", Exit.DISMISSED))
    machine.now = 100
    assert machine.tell(machine.map(state=NodeState.LEFT)) == [EndLoan("n1")]
    machine.tell(Said("n1", "error", "n1 was removed"), Ended("n1", Exit.DISMISSED))
    assert (machine.core.is_over, machine.core.error) == (True, "n1 was removed")


def test_a_shard_that_fails_its_checks_in_a_row_is_killed() -> None:
    machine, checks, alive = Machine(1), [CheckDue()] * HUNG_CHECKS, Said("n1", "alive", "")
    assert machine.tell(*checks, *checks) == [], "it is still being loaded"
    assert machine.tell(alive, *checks, alive, *checks) == [AskIfAlive("n1")] * 2 * HUNG_CHECKS
    assert machine.tell(*checks) == [Signal("n1", SIGKILL)]


def test_a_shard_that_hangs_while_it_is_loaded_is_killed_too() -> None:
    machine = Machine(1)
    assert machine.tell(*[CheckDue()] * (LOADING_CHECKS + HUNG_CHECKS))[-1] == AskIfAlive("n1")
    assert machine.tell(CheckDue()) == [Signal("n1", SIGKILL)]


def test_a_shard_that_is_left_over_is_stopped_removed_and_deleted_each_in_its_time() -> None:
    machine = Machine(1, had=2).serving()
    moving = replace(machine.map().tier_map, old_ring=(("n1", 1.0, 0, 0),))
    assert machine.tell(MapSeen(moving), machine.map(weight=0.5), machine.map(raft="a:1")) == []
    assert machine.tell(machine.map()) == [Signal("n1.1", SIGTERM)]
    assert machine.tell(Ended("n1.1", Exit.TERMINATED), machine.map(state=NodeState.DOWN)) == []
    assert machine.tell(machine.map(state=NodeState.DOWN, handed_over=True)) == [Remove("n1.1")]
    left = machine.map(state=NodeState.LEFT)
    assert machine.tell(left, left) == [Delete(1), EndLoan("n1")]
    assert machine.core.handle(Deleted(1), 0.0) == [Save(Record({0: ""}, 1))]


def test_a_shard_that_is_left_over_and_has_not_handed_over_runs_again() -> None:
    machine = Machine(1, had=2).serving()
    machine.tell(machine.map(), Ended("n1.1", Exit.TERMINATED), machine.map(state=NodeState.DOWN))
    machine.now = machine.core.due
    assert machine.spawns(None) == ["n1.1"]


def test_a_shard_that_was_once_removed_starts_only_when_the_map_shows_it_restored() -> None:
    machine = Machine(2, had=1)
    assert machine.tell(Ready("n1")) == []
    for _ in range(2):
        machine.now += 100
        assert machine.tell(machine.map(state=NodeState.LEFT)) == [TakeBack("n1.1")]
    assert machine.spawns(machine.map(state=NodeState.DOWN)) == ["n1.1"]


def test_a_removed_shard_whose_directory_was_not_yet_deleted_is_restored_and_restarted() -> None:
    machine = Machine(2, had=2, kept=1)
    machine.tell(Ready("n1"), Ended("n1.1", Exit.DISMISSED))
    assert machine.tell(machine.map(state=NodeState.LEFT)) == [TakeBack("n1.1")]
    machine.now = machine.core.due
    machine.tell(None, machine.map(state=NodeState.DOWN), Ended("n1.1", Exit.DISMISSED))  # late
    machine.now = machine.core.due
    assert machine.spawns(None) == ["n1.1"]


def test_a_shard_that_is_left_over_and_drained_has_nothing_to_hand_over_and_is_removed() -> None:
    machine = Machine(1, had=2).serving()
    assert machine.tell(machine.map(tiers=DRAINED)) == [Signal("n1.1", SIGTERM)]
    down = machine.map(tiers=DRAINED, state=NodeState.DOWN)
    assert machine.tell(Ended("n1.1", Exit.TERMINATED), down) == [Remove("n1.1")]


def test_a_shard_that_is_left_over_runs_on_while_all_that_stay_are_drained() -> None:
    machine = Machine(1, had=2).serving()
    first, last = machine.map().tier_map.members
    assert machine.tell(MapSeen(TierMap(members=(replace(first, tiers=DRAINED), last)))) == []


def test_a_supervisor_that_gets_no_answer_says_why_but_not_each_time() -> None:
    core, failed = Machine(1).serving().core, AskingFailed("no quorum")
    [first], second, [third] = (core.handle(failed, now) for now in (0.0, 1.0, REMIND_S))
    assert isinstance(first, Log)
    facts = {"why": "no quorum", "effect": ANY, "remedy": ANY}
    assert (dict(first.facts), second, third) == (facts, [], first)


def test_a_new_shard_that_an_operator_removes_during_the_change_stays_away() -> None:
    machine = Machine(2, had=1).serving()
    machine.tell(machine.map(weight=1.0), Ended("n1.1", 1))
    assert machine.tell(machine.map(state=NodeState.LEFT)) == []
    machine.now = machine.core.due
    machine.tell(None, Ended("n1.1", Exit.DISMISSED))
    machine.now += 100
    assert machine.tell(machine.map(state=NodeState.LEFT)) == [EndLoan("n1")]


def test_a_shard_that_stays_down_lifts_the_others_disk_sizes_only_during_a_change() -> None:
    for had, expected in ((2, [EndLoan("n1")]), (1, [])):
        machine = Machine(2, had=had)
        machine.tell(Ready("n1"), Ended("n1.1", 1))
        down = machine.map(state=NodeState.DOWN)
        assert machine.tell(down, down) == expected


def test_a_weight_that_a_shard_has_kept_holds_for_new_shards_and_ends_the_change() -> None:
    machine = Machine(2, had=1)
    [spawn] = machine.tell(Said("n1", WEIGHT, "8.0"), Ready("n1"), MapSeen(TierMap()))
    assert spawn.settings.weight == 8
    members = tuple(Member(node, "a:1", weight=8) for node in ("n1", "n1.1"))
    machine.tell(Ready("n1.1"), MapSeen(TierMap(members=members)))
    assert not machine.core.is_changing


def test_a_refused_machine_forgets_the_shards_that_never_ran() -> None:
    machine = Machine(2, had=1)
    assert Save(Record({0: ""}, 1)) in machine.core.handle(Ended("n1", Exit.DISMISSED), 0.0)


def test_a_shard_that_is_left_over_with_last_copies_is_removed_by_force() -> None:
    machine = Machine(1, had=2).serving()
    assert machine.tell(machine.map()) == [Signal("n1.1", SIGTERM)]
    down = machine.map(state=NodeState.DOWN, handed_over=True, keeps_last_copies=True)
    assert machine.tell(Ended("n1.1", Exit.TERMINATED), down) == [Remove("n1.1", force=True)]
