"""Runs unmodified programs that were written for Redis: on Redis itself, then on three nodes.

Prints the table of docs/redis.md. Exits with 1 if a step fails on Redis or ends otherwise than
expected.py says, and with 2 if something must be installed first.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path

from tests.contrib.upstream.disturb import Disturbance
from tests.harness.real_redis import real_redis
from tests.harness.redis_cluster import RedisClusterUnderTest

from .expected import PROGRAMS, Program, table
from .languages import Missing, require
from .running import Steps, run, surprises

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
NODES = 3
SIZES = {"hot": "64MiB", "warm": "64MiB", "cold": "256MiB"}

Commands = Mapping[str, Sequence[str]]  # by the name of the program


def main() -> int:
    chosen = _arguments()
    programs = [p for p in PROGRAMS if not chosen.names or p.name in chosen.names]
    directory = chosen.directory.resolve()
    try:
        require("redis-server", "redis-server", "--version")
        commands = _commands(programs, directory)
    except Missing as missing:
        _say(str(missing))
        return 2
    logs = directory / "logs"
    control = _on_redis(commands, logs)
    ours, sick = _on_nodes(commands, logs, chosen.disturb)
    print(table([program.as_seen(ours[program.name]) for program in programs]), flush=True)
    found = [f"{node} has crashed, or logged a traceback" for node in sick]
    for program in programs:
        name = program.name
        found += [f"{name}: {what}" for what in surprises(program, control[name], ours[name])]
    _say("\n".join([*found, f"{len(found)} unexpected results; all output is in {logs}"]))
    return 1 if found else 0


def _arguments() -> argparse.Namespace:
    names = [program.name for program in PROGRAMS]
    parser = argparse.ArgumentParser(prog="python -m tests.redis_programs", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="PROGRAM", help=", ".join(names))
    parser.add_argument(
        "--disturb", action="store_true", help="drain, break and restore tiers meanwhile"
    )
    default = CACHE / "tiercluster-redis-programs"
    parser.add_argument("--directory", type=Path, default=default, help="kept between runs")
    chosen = parser.parse_args()
    if unknown := set(chosen.names) - set(names):
        parser.error(f"no such program: {', '.join(sorted(unknown))}; there are {', '.join(names)}")
    return chosen


def _commands(programs: Sequence[Program], directory: Path) -> Commands:
    # Python last: the others say what is missing before pip takes its minutes.
    languages = sorted({p.language for p in programs}, key=lambda it: it.name == "Python")
    starts = {language: language.prepare(directory) for language in languages}
    return {p.name: [*starts[p.language], str(p.path)] for p in programs}


def _on_redis(commands: Commands, logs: Path) -> dict[str, Steps]:
    with tempfile.TemporaryDirectory() as data, real_redis(Path(data)) as port:
        return _run_all(commands, [port] * NODES, logs / "redis")


def _on_nodes(commands: Commands, logs: Path, disturb: bool) -> tuple[dict[str, Steps], list[str]]:
    """The steps of each program, and the nodes that have crashed or logged a traceback."""
    with (
        tempfile.TemporaryDirectory() as data,
        RedisClusterUnderTest(Path(data), nodes=NODES, sizes=SIZES) as cluster,
    ):
        cluster.wait_until_stable()
        with Disturbance(cluster) if disturb else nullcontext() as disturbance:
            steps = _run_all(commands, [*map(cluster.redis_port, cluster.ids)], logs / "nodes")
        if disturbance is not None:
            _say("meanwhile: " + ", ".join(f"{n} {what}" for what, n in disturbance.done.items()))
        for node in cluster.ids:
            (logs / f"{node}.log").write_text(cluster.log(node))
        sick = [n for n in cluster.ids if "Traceback" in cluster.log(n) or not cluster.is_alive(n)]
    return steps, sick


def _run_all(commands: Commands, ports: Sequence[int], logs: Path) -> dict[str, Steps]:
    logs.mkdir(parents=True, exist_ok=True)
    results = {}
    for name, command in commands.items():
        steps = results[name] = run(command, ports, logs / f"{name}.log")
        _say(f"{name} on {logs.name}: {[*steps.values()].count(None)} of {len(steps)} steps pass")
    return results


def _say(line: str) -> None:
    print(line, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
