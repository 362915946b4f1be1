"""Worlds from the command line: ``python -m tests.simulation.run SEED [--trace] [--count N]``."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Callable

from tests.simulation.checkers.promises import Violation
from tests.simulation.planted.bugs import BUGS
from tests.simulation.worlds.caps import CAPS
from tests.simulation.worlds.plan import (
    Plan,
    absences_plan,
    addresses_plan,
    busy_plan,
    claims_plan,
    clocks_plan,
    crashes_plan,
    direct_plan,
    directories_plan,
    domains_plan,
    etcd_plan,
    full_plan,
    growth_plan,
    idle_plan,
    large_plan,
    limping_plan,
    many_plan,
    mixed_plan,
    moves_plan,
    plan_of,
    planned_plan,
    precious_plan,
    quotas_plan,
    returns_plan,
    single_plan,
    sometimes_in_domains,
    sometimes_persistent,
    stalls_plan,
    starved_plan,
    stops_plan,
    users_plan,
    usual_plan,
    voters_plan,
)
from tests.simulation.worlds.seeds import run_seeds, seed_parser
from tests.simulation.worlds.world import ClusterWorld
from tiercluster.cluster.protocol.messages import Kind as RequestKind

Kind = Callable[[Plan], Plan]
PUSHES = ("MAP_PUSH", "RECEIVING")  # nodes send them, and are never asked


def _rough(plan: Plan) -> Plan:
    return list(BUGS.values())[plan.seed % len(BUGS)].plan(plan.seed)


def _persistent(kind: Kind) -> Kind:
    return lambda plan: sometimes_persistent(kind(plan))


def _varied(kind: Kind) -> Kind:
    return _persistent(lambda plan: sometimes_in_domains(kind(plan)))


KINDS: dict[str, tuple[Kind, str]] = {
    "starved": (starved_plan, "each of them on a busy host"),
    "planned": (_varied(planned_plan), "only planned work, in each of them"),
    "moves": (moves_plan, "the same, without replicas"),
    "direct": (direct_plan, "with direct connections of clients"),
    "etcd": (etcd_plan, "the map of each is on etcd"),
    "voters": (voters_plan, "operators change who votes"),
    "growth": (growth_plan, "the autopilot makes three voters"),
    "rough": (_rough, "as for planted bugs, without any"),
    "many": (many_plan, "ten members in each"),
    "full": (full_plan, "the disks of each are full"),
    "precious": (precious_plan, "full from the start, with values that must stay"),
    "users": (_varied(users_plan), "all kinds of calls, work by the book"),
    "mixed": (_varied(mixed_plan), "all kinds of calls, and of faults"),
    "idle": (idle_plan, "tiers fail while nobody calls"),
    "busy": (busy_plan, "healthy disks with long queues"),
    "stalls": (stalls_plan, "the disks under Raft logs hang"),
    "limping": (limping_plan, "disks that are slow, but make no errors"),
    "claims": (_persistent(claims_plan), "cached functions and their invalidation"),
    "clocks": (_persistent(clocks_plan), "wall clocks jump, machines reboot"),
    "addresses": (addresses_plan, "nodes come back at each other's addresses"),
    "large": (large_plan, "values in parts"),
    "returns": (_varied(returns_plan), "nodes return with their disks"),
    "domains": (domains_plan, "whole hosts and zones fail"),
    "stops": (_persistent(stops_plan), "the whole cluster stops and starts"),
    "crashes": (crashes_plan, "all nodes crash, with persistent values"),
    "absences": (absences_plan, "the last disks with some values go away and return"),
    "single": (single_plan, "one server, with cached functions and a disk that fails"),
    "quotas": (quotas_plan, "some namespaces have limits"),
    "directories": (_persistent(directories_plan), "emptied, damaged, put back"),
}


def main() -> int:
    parser = seed_parser(__doc__)
    for name, (kind, text) in KINDS.items():
        parser.add_argument(f"--{name}", dest="kind", action="store_const", const=kind, help=text)
    arguments = parser.parse_args()
    kind = arguments.kind or _as_it_is
    if arguments.count > 1:
        return _run_many(arguments, kind)
    return _run_one(arguments.seed, arguments.trace, kind)


def _as_it_is(plan: Plan) -> Plan:
    return usual_plan(plan.seed)


def _world(seed: int, trace: bool, kind: Kind) -> ClusterWorld:
    return ClusterWorld(seed, trace, kind(plan_of(seed)))


def _run_one(seed: int, trace: bool, kind: Kind) -> int:
    world = _world(seed, trace, kind)
    started = time.perf_counter()
    violation: Exception | None = None
    try:
        world.run()
    except Exception as found:  # noqa: BLE001 - a core that raises is a finding, too
        violation = found
    for line in world.loop.trace.lines:
        print(line)
    took_s = time.perf_counter() - started
    print(
        f"{world.plan}\ndigest {world.loop.trace.digest:08x}, {world.checkers.steps} steps, "
        f"{world.loop.now:.1f} s in {took_s:.2f} s, judged {world.checkers.promises.judged}"
    )
    if violation is not None:
        print(f"seed {seed}: {violation}")
        if not isinstance(violation, Violation):
            traceback.print_exception(violation)
    return violation is not None


def _run_many(arguments: argparse.Namespace, kind: Kind) -> int:
    """Print a line for each world that fails, and a summary."""
    first = arguments.seed
    count = arguments.count
    alarms = 0
    survivors = 0
    started = time.process_time()
    reached: set[str] = set()
    runs = run_seeds(arguments, lambda seed, _: _world(seed, trace=False, kind=kind))
    for seed, world, alarm in runs:
        if alarm:
            alarms += 1
            print(f"seed {seed}: {alarm}", flush=True)
        survivors += len(world.checkers.misses.survivors)
        reached |= world.checkers.reached
    took_s = time.process_time() - started
    print(f"seeds {first} to {first + count - 1}: {alarms} alarms, {took_s:.0f} s of CPU")
    print(f"persistent values that had to outlive all copies in memory: {survivors}")
    print(never_reached(reached))
    return alarms > 0


def never_reached(reached: set[str]) -> str:
    """List the caps and the kinds of requests that were not reached, on two lines."""
    requests = [kind.name for kind in RequestKind if kind.name not in PUSHES]
    requests.remove("RETIRE")  # a node sends it only to itself, past the network that counts
    requests += [
        "merged GET",
        "entries kept",
        "kept after a crash",
    ]
    return "\n".join(
        f"{what} never reached: {', '.join(n for n in names if n not in reached) or 'none'}"
        for what, names in (("caps", list(CAPS)), ("requests", requests))
    )


if __name__ == "__main__":
    sys.exit(main())
