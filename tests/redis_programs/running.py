"""Runs one program, and judges what it reports.

A program finds three ports in REDIS_PORTS. For each step it prints `ok - STEP`, or
`not ok - STEP # ERROR`.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from redis import Redis, RedisError

from tests.harness.cluster import wait_until
from tests.harness.process import WAIT_TIMEOUT_S, environment

from .expected import Program

REPORT = re.compile(r"^(?:ok - (.+)|not ok - (.+?) # (.*))$", re.MULTILINE)
PROGRAM_S = 300.0
ENDING = "its end"  # reported like a step, if a program crashes or hangs

Steps = Mapping[str, str | None]  # each step's error; None if it passed


def run(command: Sequence[str], ports: Sequence[int], log: Path) -> Steps:
    """Empty the server, and run the program; all that it prints goes to ``log``."""
    wait_until(lambda: _is_emptied(ports[0]), "FLUSHALL succeeds")
    env = environment(REDIS_PORTS=",".join(map(str, ports)))
    with log.open("w") as out:
        try:
            code = subprocess.call(command, env=env, stdout=out, stderr=out, timeout=PROGRAM_S)
            ending = {ENDING: f"exit code {code}"} if code else {}
        except subprocess.TimeoutExpired:
            ending = {ENDING: f"not within {PROGRAM_S:.0f} s"}
    return steps_in(log.read_text(errors="replace")) | ending


def _is_emptied(port: int) -> bool:
    try:
        with Redis("127.0.0.1", port, socket_timeout=WAIT_TIMEOUT_S) as server:
            return server.flushall()
    except RedisError:  # as on a busy machine
        return False


def steps_in(output: str) -> dict[str, str | None]:
    return {found[1] or found[2]: found[3] for found in REPORT.finditer(output)}


def surprises(program: Program, control: Steps, ours: Steps) -> Iterator[str]:
    """How the runs on Redis and on our nodes differ from what is expected."""
    if not control:
        yield "no step ran on Redis"
    for step, error in control.items():
        if error is not None:
            yield f"{step}: fails on Redis itself: {error}"
    for step in {**control, **program.fails, **ours}:
        if step not in ours:
            yield f"{step}: did not run"
        elif ours[step] is None and step in program.fails:
            yield f"{step}: passes, but is listed as failing"
        elif ours[step] is not None and step not in program.fails:
            yield f"{step}: {ours[step]}"
    seen = program.as_seen(ours)
    if seen.is_usable != program.is_usable:
        yield f"'{seen.verdict}' instead of '{program.verdict}'"
