"""Two holders that are out excuse a miss if a fault had a part in it, but a drain never does."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from tests.simulation.worlds.plan import plan_of
from tests.simulation.worlds.world import ClusterWorld, small_ring
from tiercluster.tiermap import TIERS, Drain, Member, NodeState, encode_command

from . import internals


class Story:
    """n1, n2 and n3 are well, and nobody calls. n1 owns ``key``, and n2 replicates it."""

    def __init__(self, places: tuple[str, ...]) -> None:
        plan = replace(plan_of(0), nodes=3, replicas=2, stop_grace_s=8.0)
        plan = replace(plan, is_roomy=False, late=0, clients=0, places=places)
        plan = replace(plan, has_persistence=True)
        self.world = world = ClusterWorld(0, plan=plan)
        world.consensus.snapshots = 0.0  # a skipped map would be a fault that no story tells
        self.n1, self.n2, self.n3 = world.nodes
        self.excuses = world.checkers.excuses

    def begin(self) -> None:
        self.world.consensus.start()
        for node in self.world.nodes:
            node.start()
        self.world.wait_until_well(9.0)
        self.world.loop.run(self.world.loop.now + 0.1)
        self.until(self.excuses.is_complete)  # the status may lag behind the cores
        self.since = self.world.loop.now
        keys = self.world.plan.fillers
        self.key = next(key for key in keys if self.excuses.holders_of(key) == ("n1", "n2"))

    def until(self, is_so: Callable[[], object]) -> None:
        loop = self.world.loop
        end = self.world.loop.now + 20.0
        while not is_so():
            assert loop.now < end
            loop.run(loop.now + 0.002)

    def member(self, name: str) -> Member:
        member = self.excuses.map.member(name)
        assert member is not None
        return member

    def restart_n2(self) -> None:
        self.n2.stop()
        self.until(lambda: not self.n2.is_up)
        self.n2.start()
        self.until(lambda: self.member("n2").is_backfilling)

    @property
    def is_excused(self) -> bool:
        self.excuses.look()
        return self.excuses.may_be_lost(self.key, self.since)

    @property
    def slots_lost(self) -> int:
        return sum(internals.counters(n)["slots_lost"] for n in self.world.nodes if n.core)


@pytest.fixture
def story(request: pytest.FixtureRequest) -> Iterator[Story]:
    story = Story(getattr(request, "param", ()))
    with small_ring(0):
        story.begin()
        yield story


@pytest.mark.slow
def test_an_owner_that_stops_while_its_replica_returns_excuses_nothing(story: Story) -> None:
    story.restart_n2()
    story.n1.stop()
    story.until(lambda: not story.n1.is_up)
    assert (story.is_excused, story.slots_lost) == (False, 0)


@pytest.mark.slow
def test_a_drain_and_one_crash_excuse_nothing(story: Story) -> None:
    drain = Drain(id="drain", by="operator", node="n1", tiers=TIERS)
    story.world.consensus.propose("n1", encode_command(drain))
    story.until(lambda: story.member("n1").is_draining_all_tiers)
    story.n2.crash()
    story.until(lambda: story.member("n2").state is NodeState.DOWN)
    assert not story.is_excused


@pytest.mark.slow
def test_a_stop_and_the_loss_of_one_disk_excuse_no_persistent_value(story: Story) -> None:
    loop = story.world.loop
    loop.run(loop.now + 3.0)
    story.n1.stop()
    story.until(lambda: not story.n1.is_up)
    loop.run(loop.now + 0.5)

    story.n2.crash()
    story.excuses.wiped(story.n2)
    story.n1.start()
    story.n2.start()
    story.world.wait_until_well(30.0)
    loop.run(loop.now + 3.0)
    assert story.is_excused
    assert not story.excuses.may_be_lost(story.key, story.since, story.since, asked_at=loop.now)


@pytest.mark.slow
def test_an_owner_that_crashes_while_its_replica_returns_excuses_a_miss(story: Story) -> None:
    story.restart_n2()
    story.n1.crash()
    story.until(lambda: story.slots_lost)
    assert story.is_excused


@pytest.mark.slow
def test_an_owner_that_is_voted_out_while_it_stops_is_out_through_a_fault(story: Story) -> None:
    story.restart_n2()
    story.n1.stop()
    story.n1.pause()
    story.until(lambda: story.member("n1").state is NodeState.DOWN)
    story.until(lambda: story.slots_lost)
    assert story.is_excused


@pytest.mark.slow
def test_a_replica_that_is_marked_out_of_sync_while_it_stops_is_out(story: Story) -> None:
    story.world.network.cut("n1", "n2")
    story.world.network.cut("n2", "n1")
    story.until(lambda: story.world.loop.now > story.since + 0.3)
    story.n2.stop()
    story.until(lambda: story.member("n2").out_of_sync)
    story.n1.crash()
    story.until(lambda: story.slots_lost)
    assert story.is_excused


@pytest.mark.slow
@pytest.mark.parametrize("has_left_before", [False, True])
def test_a_disk_that_is_lost_in_a_stop_of_all_excuses_a_miss_only_if_the_replica_had_left(
    story: Story, has_left_before: bool
) -> None:
    nodes = story.world.nodes
    story.n2.stop()
    story.until(lambda: not (has_left_before and story.n2.is_up))
    story.n1.stop()
    story.n3.stop()
    story.until(lambda: not any(node.is_up for node in nodes))
    story.n1.disk.marker = None
    story.excuses.crashed(story.n1)
    for node in nodes:
        node.start()
    story.until(story.excuses.is_complete)
    assert story.is_excused == bool(story.slots_lost) == has_left_before


@pytest.mark.slow_after_first
@pytest.mark.parametrize("story", [("/h1", "/h2", "/h1")], indirect=True)
@pytest.mark.parametrize("is_out_of_sync", [False, True])
def test_a_lost_host_excuses_a_miss_only_if_the_other_host_was_out_of_sync(
    story: Story, is_out_of_sync: bool
) -> None:
    if is_out_of_sync:
        story.world.network.cut("n1", "n2")
        story.world.network.cut("n2", "n1")
        story.until(lambda: story.excuses.holders_of(story.key) == ("n1", "n3"))
        story.world.loop.run(story.world.loop.now + 0.5)
    since = story.world.loop.now
    story.n1.crash()
    story.n3.crash()
    assert story.excuses.may_be_lost(story.key, since) == is_out_of_sync
