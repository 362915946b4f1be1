"""A wall clock that jumps changes nothing: only monotonic clocks decide."""

from __future__ import annotations

import ast
import re
from itertools import cycle
from pathlib import Path

import pytest

import tiercluster
from tests.unit.node.control.coordinator_world import CoordinatorUnderTest
from tests.unit.node.core_world import CoreWorld
from tests.unit.node.shard_world import key, only
from tiercluster.cluster.protocol.messages import Store
from tiercluster.node.common.messages import PingReceived, ShardTurn, UseMap
from tiercluster.node.shard.events import TurnBegan
from tiercluster.tiermap import Health, Tier, TierFailed

JUMPS = (1e9, 1e9 + 3600, 0.0, 4e9, -5.0, 1e9 - 86_400)
PACKAGE = Path(tiercluster.__file__).parent
# A new use of the wall clock needs a line in docs/design/leases.md#clocks.
# The uses of the wall clock: evidence in commands and events, the expiry of cold rows that outlive
# a reboot, the numbers of Raft sessions (which grow even if it was set back, see
# raft/test_links), times shown to people, and the age of a file, whose time is a
# wall clock's: one that fsspec may still be writing, or one that a cached function may have
# changed or made. A local cache needs it for expiry across reboots, and pruning for the time of
# the last use.
WALL_CLOCK = {
    "gateway/arguments.py",  # for EXPIREAT
    "node/workers/control.py",
    "node/workers/function_counts.py",  # the time of a count, for the dashboard
    "node/workers/http.py",
    "node/workers/shard.py",
    "node/workers/raft_learner.py",
    "node/workers/raft_worker.py",
    "cli/lab/demo/show.py",
    "cli/admin/doctor.py",
    "cli/admin/proposals.py",
    "cli/run/machine.py",
    "contrib/fsspec.py",
    "client/archives/container.py",
    "client/archives/exports.py",
    "embedded/database.py",
    "embedded/markers.py",  # the age of the marker of another host
    "common/file_stamps.py",
    "memoize/catalog/catalog.py",
    "memoize/catalog/kept.py",  # when a change was declared harmless
    "memoize/catalog/pruning.py",
    "memoize/calls/history.py",  # when a revision was used, like the next two
    "memoize/keeping/revisions.py",
    "memoize/keeping/moves.py",
    "memoize/keeping/last_runs.py",  # whether a file has long been unused
    "client/copy_cleanup.py",  # likewise
    "embedded/copy_entries.py",  # likewise
    "platforms/clocks.py",
    "memoize/inputs/file_changes.py",
    "memoize/inputs/file_hashes.py",  # whether a file may have unsaved pages
    "memoize/inputs/files.py",  # whether a file's time is in the future
    "memoize/catalog/records.py",
    "memoize/pickles/result_codec.py",
    "memoize/inputs/watching.py",
    "memoize/calls/plugins.py",  # whether a file is newer than its import
    "memoize/inputs/urls.py",  # whether a server has changed a file just now
    "platforms/hashing_process.py",  # whether a file may have unsaved pages
    "common/clock.py",  # whether a file is newer than this process
    "contrib/joblib.py",  # joblib times its calls with it
    "values/classes.py",
    "memoize/calls/explanations.py",
}


def test_the_wall_clock_is_read_where_it_decides_nothing_and_nowhere_else() -> None:
    found = set()
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text()
        for node in ast.walk(ast.parse(source if "time." in source else "")):
            if isinstance(node, ast.Attribute) and (node.attr, ast.unparse(node.value)) in {
                ("time", "time"),
                ("time_ns", "time"),
                ("now", "datetime"),
                ("utcnow", "datetime"),
            }:
                found.add(str(path.relative_to(PACKAGE)))
        if re.search(r"common\.clock import .*unix_time", path.read_text()):
            found.add(str(path.relative_to(PACKAGE)))
    assert found == WALL_CLOCK


class Jumping(CoordinatorUnderTest):
    """A coordinator whose wall clock jumps at each step."""

    def run(self, seconds: float) -> None:
        walls = cycle(JUMPS)
        for _ in range(round(seconds / 0.05)):
            self.now += 0.05
            self._do(self.node.handle(ShardTurn(self.now, self.withheld), self.now, next(walls)))
            super().run(0.0)
            for node in self.others:
                self._hear(node)
            self._do(self.node.tick(self.now, next(walls)))

    def _hear(self, node: str) -> None:
        member = self.state.map.member(node)
        if member is not None and node not in self.silent:
            its = self.state.map
            heard = PingReceived(node, member.incarnation, self.now, its.version, its.digest, False)
            self._do(self.node.handle(heard, self.now, next(cycle(JUMPS))))


@pytest.mark.slow
def test_nobody_is_voted_out_and_nothing_fails_or_recovers_by_a_jump() -> None:
    calm, jumping = CoordinatorUnderTest("n2", "n3"), Jumping("n2", "n3")
    for world in (calm, jumping):
        world.run(5.0)
        world.trip()
        world.answer_probes(8.0)
        world.silent.add("n3")
        world.run(2.0)
    kinds = [[type(c).__name__ for c in world.proposed] for world in (calm, jumping)]
    assert kinds[0] == kinds[1]
    assert any(isinstance(c, TierFailed) for c in jumping.proposed)
    assert jumping.tier().health is Health.UP
    assert not any(log.event == "stalled" for log in jumping.logs)


@pytest.mark.parametrize("wall", JUMPS)
def test_a_lease_is_held_and_served_through_a_jump(wall: float) -> None:
    world = CoreWorld()
    world.step(TurnBegan(wall))
    world.granted()
    world.now += 0.1
    world.step(TurnBegan(wall))
    world.step(UseMap(world.core.view.state))
    assert world.core.serving_state(world.now) == (True, "lease held")


@pytest.mark.slow_after_first
@pytest.mark.parametrize("tier", [Tier.HOT, Tier.WARM, Tier.COLD])
@pytest.mark.parametrize("wall", JUMPS)
def test_a_jump_of_the_wall_clock_changes_no_ttl(tier: Tier, wall: float) -> None:
    world = only(tier)
    world.send(Store(0, (key("k"),), (1,), b"\0", (10.0,)), b"v")
    world.tick()
    world.shard.wall.offset_s = wall - world.now
    world.tick(9.0)
    assert world.get("k") == b"v"
    world.tick(1.1)
    assert world.get("k") is None
