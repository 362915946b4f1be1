"""Rolling work on a busy host: each machine in turn is restarted or drained, and no call notices.

``python -m tests.simulation.worlds.rolling SEED [--trace] [--count N]``

Beside all that every world checks: no call fails or takes the default timeout, and the members of
a machine give up their keys in one step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any
from unittest.mock import patch

from tests.simulation.checkers.invariants import Call
from tests.simulation.models.busy_host import BusyHost
from tests.simulation.models.node_model import SimNode
from tiercluster.cluster.session.attempt import Attempt
from tiercluster.node.peers.membership.timeout_multiplier import TimeoutMultiplier
from tiercluster.node.peers.replication import dedup_window
from tiercluster.node.peers.replication.dedup_window import OBSERVE_WRITES_S
from tiercluster.tiermap import TIERS, AdminState, Command, Drain, HandedOver, Restore

from . import workload
from .plan import Plan, roomy_plan, rough_plan
from .seeds import run_seeds, seed_parser
from .workload import Operators, Workload
from .world import ClusterWorld, small_ring

TIMEOUT_S = 1.0  # the client's default
STEP_S = 20.0  # for one machine to go, or to be back
# "ZONE/HOST" of each node. The first three vote.
LAYOUTS = ("/ / /", "/ / / /", "/h1 /h2 /h3 /h1 /h2 /h3", "a/h1 b/h2 c/h3 a/h1 a/h1")


def rolling_plan(seed: int) -> Plan:
    places = tuple(LAYOUTS[seed % len(LAYOUTS)].split())
    return replace(
        roomy_plan(rough_plan(seed)),
        has_shards=True,
        nodes=len(places),
        places=places,
        voters=3,
        replicas=Random(f"rolling {seed}").choice((2, 2, 3)),
        faults=(),
        victims=(),
        clients=2,
        counts=0.6,
        is_starved=False,
        ends_partitioned=False,
        stop_grace_s=8.0,
    )


class RollingWorld(ClusterWorld):
    """`run` raises AssertionError for a call that noticed. ``longest_s``: of all calls."""

    def __init__(self, seed: int, keeps_trace: bool = False) -> None:
        super().__init__(seed, keeps_trace, rolling_plan(seed))
        self._random = Random(f"rolling work {seed}")
        self.longest_s = 0.0
        self._failed: list[str] = []

    def run(self) -> None:
        timeout_multiplier = self._random.choice((2.0, 4.0))  # so leases are long
        with (
            small_ring(self.plan.seed),
            patch.object(TimeoutMultiplier, "factor", lambda self, now: timeout_multiplier),
            patch.object(dedup_window, "OBSERVE_WRITES_S", OBSERVE_WRITES_S),
            patch.object(workload, "TIMEOUTS_S", (TIMEOUT_S,)),
        ):
            self._join()
            host = BusyHost(self.loop, self.nodes)
            host.is_busy = False  # a longer stall makes calls wait by itself
            host.start()
            self._watch_calls()
            calls = Workload(self.loop, self.plan, self.clients, self.checkers)
            self.loop.run(self.loop.now + 0.5)
            for machine in self._random.sample(self._machines(), 3):
                self._random.choice((self._restart, self._restart, self._drain))(machine)
                self.wait_until_well(STEP_S)
            calls.stop()
            self._prove()
        assert not self._failed, self._failed

    def _watch_calls(self) -> None:
        checkers: Any = self.checkers
        judge = checkers.call_ended

        def ended(call: Call, attempt: Attempt) -> None:
            judge(call, attempt)
            if not call.key.startswith(b"-"):
                self.longest_s = max(self.longest_s, self.loop.now - call.began)
                if attempt.error is not None:
                    self._failed.append(f"{self.loop.now:.2f} {call.kind}: {attempt.error}")

        checkers.call_ended = ended

    def _machines(self) -> list[list[SimNode]]:
        machines: dict[str, list[SimNode]] = {}
        for node in self.nodes:
            machines.setdefault(node.settings.host or node.name, []).append(node)
        return list(machines.values())

    def _restart(self, machine: list[SimNode]) -> None:
        for node in machine:
            node.stop()
        self._go_in_one_step(machine, lambda: not any(node.is_up for node in machine))
        self.loop.run(self.loop.now + self._random.uniform(0.05, 1.5))
        for node in machine:
            node.start()

    def _drain(self, machine: list[SimNode]) -> None:
        first, *along = names = [node.name for node in machine]

        def are_all(admin: AdminState) -> bool:
            refs = self.consensus.state.map.refs()
            return all(record.admin is admin for ref, record in refs if ref.node in names)

        def propose(kind: Callable[..., Command]) -> None:
            name = f"op-{self.loop.now}"
            command = kind(id=name, by="operator", node=first, tiers=TIERS, along=tuple(along))
            Operators(self.loop, self.plan, self.clients).propose(command)

        propose(Drain)
        self._go_in_one_step(machine, lambda: are_all(AdminState.OUT))
        propose(Restore)
        self._wait(lambda: are_all(AdminState.IN), STEP_S, "the restore")

    def _go_in_one_step(self, machine: list[SimNode], is_gone: Callable[[], bool]) -> None:
        steps: list[int] = []
        excuses: Any = self.checkers.excuses
        judge = excuses.committed

        def committed(command: Command, new: Any) -> None:
            judge(command, new)
            steps.extend([new.version] * isinstance(command, HandedOver))

        with patch.object(excuses, "committed", committed):
            self._wait(is_gone, STEP_S, f"{machine[0].name} goes")
        assert len(steps) == 1, f"{machine[0].name} handed over in maps {steps}"


def main() -> int:
    alarms = 0
    longest_s = 0.0
    for seed, world, alarm in run_seeds(seed_parser(__doc__).parse_args(), RollingWorld):
        if alarm:
            alarms += 1
            print(f"seed {seed}: {alarm}", flush=True)
        longest_s = max(longest_s, world.longest_s)
    print(f"{alarms} alarms; the longest call took {longest_s:.2f} s")
    return alarms > 0


if __name__ == "__main__":
    sys.exit(main())
