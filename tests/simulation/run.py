"""Worlds from the command line: ``python -m tests.simulation.run SEED [--trace] [--count N]``."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Callable

from tiercluster.cluster.protocol.messages import Kind as RequestKind

from .caps import CAPS
from .plan import (
    Plan,
    clocks_plan,
    direct_plan,
    directories_plan,
    domains_plan,
    etcd_plan,
    full_plan,
    idle_plan,
    large_plan,
    locks_plan,
    many_plan,
    mixed_plan,
    moves_plan,
    plan_of,
    planned_plan,
    returns_plan,
    sometimes_in_domains,
    starved_plan,
    stops_plan,
    transactions_plan,
    users_plan,
    usual_plan,
    voters_plan,
)
from .planted import BUGS
from .promises import Violation
from .seeds import run_seeds, seed_parser
from .transactors import OUTCOMES
from .users import REDIS_COMMANDS
from .world import World

Kind = Callable[[Plan], Plan]
PUSHES = ("MAP_PUSH", "INVALIDATE")  # nodes send them, and are never asked


def main() -> int:
    parser = seed_parser(__doc__)
    parser.add_argument("--starved", action="store_true", help="each of them on a busy host")
    parser.add_argument("--planned", action="store_true", help="only planned work, in each of them")
    parser.add_argument("--moves", action="store_true", help="the same, without replicas")
    parser.add_argument("--direct", action="store_true", help="with direct connections of clients")
    parser.add_argument("--etcd", action="store_true", help="the map of each is on etcd")
    parser.add_argument("--voters", action="store_true", help="operators change who votes")
    parser.add_argument("--rough", action="store_true", help="as for planted bugs, without any")
    parser.add_argument("--many", action="store_true", help="ten members in each")
    parser.add_argument("--full", action="store_true", help="the disks of each are full")
    parser.add_argument("--users", action="store_true", help="all kinds of calls, work by the book")
    parser.add_argument("--mixed", action="store_true", help="all kinds of calls, and of faults")
    parser.add_argument("--idle", action="store_true", help="tiers fail while nobody calls")
    parser.add_argument("--locks", action="store_true", help="clients take and extend locks")
    parser.add_argument("--clocks", action="store_true", help="wall clocks jump, machines reboot")
    parser.add_argument("--large", action="store_true", help="values in chunks")
    parser.add_argument("--returns", action="store_true", help="nodes return with their disks")
    parser.add_argument("--domains", action="store_true", help="whole hosts and zones fail")
    parser.add_argument("--stops", action="store_true", help="the whole cluster stops and starts")
    parser.add_argument("--transactions", action="store_true", help="MULTI, WATCH and scripts")
    parser.add_argument("--directories", action="store_true", help="emptied, damaged, put back")
    arguments = parser.parse_args()
    kinds = {
        arguments.starved: starved_plan,
        arguments.planned: lambda plan: sometimes_in_domains(planned_plan(plan)),
        arguments.moves: moves_plan,
        arguments.direct: direct_plan,
        arguments.etcd: etcd_plan,
        arguments.many: many_plan,
        arguments.voters: voters_plan,
        arguments.rough: _rough,
        arguments.full: full_plan,
        arguments.users: lambda plan: sometimes_in_domains(users_plan(plan)),
        arguments.mixed: lambda plan: sometimes_in_domains(mixed_plan(plan)),
        arguments.idle: idle_plan,
        arguments.locks: locks_plan,
        arguments.clocks: clocks_plan,
        arguments.large: large_plan,
        arguments.returns: lambda plan: sometimes_in_domains(returns_plan(plan)),
        arguments.stops: stops_plan,
        arguments.domains: domains_plan,
        arguments.directories: directories_plan,
        arguments.transactions: transactions_plan,
    }
    kind = kinds.get(True, _as_it_is)
    if arguments.count > 1:
        return _run_many(arguments, kind)
    return _run_one(arguments.seed, arguments.trace, kind)


def _as_it_is(plan: Plan) -> Plan:
    return usual_plan(plan.seed)


def _rough(plan: Plan) -> Plan:
    return list(BUGS.values())[plan.seed % len(BUGS)].plan(plan.seed)


def _world(seed: int, trace: bool, kind: Kind) -> World:
    return World(seed, trace, kind(plan_of(seed)))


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
    first, count = arguments.seed, arguments.count
    alarms, started = 0, time.process_time()
    reached: set[str] = set()
    for seed, world, alarm in run_seeds(arguments, lambda seed, _: _world(seed, False, kind)):
        if alarm:
            alarms += 1
            print(f"seed {seed}: {alarm}", flush=True)
        reached |= world.checkers.reached
    took_s = time.process_time() - started
    print(f"seeds {first} to {first + count - 1}: {alarms} alarms, {took_s:.0f} s of CPU")
    print(never_reached(reached))
    return alarms > 0


def never_reached(reached: set[str]) -> str:
    """Two lines: the caps and the kinds of requests that are not among these."""
    requests = [kind.name for kind in RequestKind if kind.name not in PUSHES]
    requests += [
        "merged GET",
        "entries kept",
        "near hit",
        *(f"Redis {name}" for name in REDIS_COMMANDS),
        *OUTCOMES,
    ]
    return "\n".join(
        f"{what} never reached: {', '.join(n for n in names if n not in reached) or 'none'}"
        for what, names in (("caps", list(CAPS)), ("requests", requests))
    )


if __name__ == "__main__":
    sys.exit(main())
