"""The clients of a run: concurrent processes, and the results that each recorded.

with Clients(("c1", "c2"), LIGHT, seed=1, nodes=cluster.addresses, directory=tmp_path) as clients:
    cluster.kill("n2")
assert judge(clients.histories).violations == 0
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.harness.process import NodeProcess, environment

from .records import ClientHistory, ClientPlan

CLIENT_READY_S = 180.0
CLIENT_STOP_S = 60.0
SHARED_KEYS = 24
COUNTERS = 16


@dataclass(frozen=True, slots=True)
class Load:
    """The load that the clients put on the cluster.

    Attributes:
        keys: The number of keys that each client alone writes.
        threads: Each client has this many threads for its own keys, and as many for the shared
            keys.
        has_client_on_both_sides: One more client runs on the operator's host, which no cut affects.
    """

    keys: int = 100
    value_bytes: int = 200
    threads: int = 2
    pause_s: float = 0.008
    timeout_s: float = 0.5
    has_client_on_both_sides: bool = False
    sizes: tuple[tuple[str, str], ...] = (("hot", "8MiB"), ("warm", "8MiB"), ("cold", "64MiB"))


LIGHT = Load()
FOR_SPLITS = Load(has_client_on_both_sides=True)
# A node's memory tiers hold a tenth of this, so most of it is on disk, where a failed read is
# noticed.
ON_DISK = Load(
    keys=700, value_bytes=16_000, sizes=(("hot", "1MiB"), ("warm", "1MiB"), ("cold", "64MiB"))
)


def own_keys(client: str, load: Load) -> tuple[str, ...]:
    return tuple(f"{client}/{i}" for i in range(load.keys))


def here(_: str) -> list[str]:
    """Return the program of a client that runs on this host."""
    return [sys.executable]


class Clients:
    """The client processes of a run, which keep their records in ``directory``.

    ``program`` returns the start of a client's command, up to and including the interpreter.
    """

    def __init__(
        self,
        names: Sequence[str],
        load: Load,
        seed: int,
        *,
        nodes: str,
        directory: Path,
        keys: Path | None = None,
        program: Callable[[str], list[str]] = here,
    ) -> None:
        all_own = tuple(key for name in names for key in own_keys(name, load))
        self._plans = [
            ClientPlan(
                name=name,
                nodes=nodes,
                keys=str(keys or ""),
                seed=seed,
                out=str(directory / f"{name}.history"),
                own=own_keys(name, load),
                all_own=all_own,
                shared=tuple(f"s{i}" for i in range(SHARED_KEYS)),
                counters=tuple(f"n{i}" for i in range(COUNTERS)),
                value_bytes=load.value_bytes,
                threads=load.threads,
                pause_s=load.pause_s,
                timeout_s=load.timeout_s,
            )
            for name in names
        ]
        self.histories: list[ClientHistory] = []
        self._processes = [_start(plan, directory, program(plan.name)) for plan in self._plans]
        for process in self._processes:
            process.wait_ready(CLIENT_READY_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.stop()
        for process in self._processes:
            process.kill()

    def stop(self) -> list[ClientHistory]:
        """Stop the clients, assert that each exits cleanly, and return their records."""
        for process, plan in zip(self._processes, self._plans, strict=True):
            code = process.stop(CLIENT_STOP_S)
            assert code == 0, f"{plan.name} ended with {code}:\n{process.tail()}"
        self.histories = [ClientHistory.load(Path(plan.out)) for plan in self._plans]
        return self.histories


def _start(plan: ClientPlan, directory: Path, program: Sequence[str]) -> NodeProcess:
    path = directory / f"{plan.name}.plan"
    plan.save(path)
    command = [*program, "-m", "tests.harness.lab.client_process", str(path)]
    return NodeProcess(command, directory / plan.name, environment())
