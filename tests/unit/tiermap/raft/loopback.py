"""Real Raft workers on loopback, and a listener that waits for their events instead of sleeping."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any

import zmq

from tests.harness.ports import free_ports
from tiercluster.node.workers.raft_worker import RaftWorker
from tiercluster.tiermap.raft import (
    Application,
    Applied,
    BarrierDone,
    ConsensusEvent,
    LeaderStatus,
    RaftKeys,
    RaftSettings,
)

Commands = tuple[str, ...]
WAIT_TIMEOUT_S = 120.0

APPLICATION: Application[Commands] = Application(
    initial=(),
    apply=lambda state, frame: (*state, frame.decode()),
    encode=lambda state: "\n".join(state).encode(),
    decode=lambda data: tuple(data.decode().split("\n")) if data else (),
    digest=lambda state: "|".join(state)[-200:],
    version=len,
)


class Ear:
    """Keeps the events of one Raft worker."""

    def __init__(self) -> None:
        self._news = threading.Condition()
        self.events: list[ConsensusEvent[Commands]] = []

    def __call__(self, event: ConsensusEvent[Commands]) -> None:
        with self._news:
            self.events.append(event)
            self._news.notify_all()

    def wait(self, condition: Callable[[], Any], timeout_s: float = WAIT_TIMEOUT_S) -> None:
        assert self.comes_true(condition, timeout_s), f"only {self.events[-20:]}"

    def comes_true(self, condition: Callable[[], Any], timeout_s: float) -> bool:
        with self._news:
            return bool(self._news.wait_for(condition, timeout_s))

    def has(self, kind: type[Any], **fields: Any) -> bool:
        return any(
            isinstance(event, kind) and all(getattr(event, k) == v for k, v in fields.items())
            for event in self.events
        )

    @property
    def state(self) -> Commands:
        states = [event.state for event in self.events if isinstance(event, Applied)]
        return states[-1] if states else ()

    @property
    def leader_status(self) -> LeaderStatus:
        statuses = [event for event in self.events if isinstance(event, LeaderStatus)]
        return statuses[-1] if statuses else LeaderStatus(None, False, False, 0)


class Loopback:
    """A cluster of Raft workers in this process."""

    def __init__(self, path: Path, size: int, **options: Any) -> None:
        self.path, self.options = path, options
        self.keys: dict[str, RaftKeys] = {}
        self.names = [f"n{i + 1}" for i in range(size)]
        self.ports = dict(zip(self.names, free_ports(len(self.names)), strict=True))
        self.ears: dict[str, Ear] = {}
        self.applies: dict[str, Callable[[Commands, bytes], Commands]] = {}  # if not the usual
        self.workers: dict[str, RaftWorker[Commands]] = {}

    def start(self, *names: str) -> None:
        for name in names or self.names:
            self.ears[name] = Ear()
            application = replace(APPLICATION, apply=partial(self._apply, name))
            self.workers[name] = RaftWorker(self.settings(name), application, self.ears[name])
            self.workers[name].start()

    def _apply(self, name: str, state: Commands, frame: bytes) -> Commands:
        return self.applies.get(name, APPLICATION.apply)(state, frame)

    def settings(self, name: str) -> RaftSettings:
        return RaftSettings(
            **{
                "node_id": name,
                "raft_address": f"127.0.0.1:{self.ports[name]}",
                "peers": tuple(
                    (other, f"127.0.0.1:{self.ports[other]}")
                    for other in self.names
                    if other != name
                ),
                "directory": self.path / name,
                "cluster": "test",
                "keys": self.keys.get(name),
                **self.options,
            }
        )

    def stop(self, *names: str) -> None:
        for name in names or list(self.workers):
            worker = self.workers.pop(name)
            worker.stop(timeout_s=5.0)
            assert not worker.is_alive()

    def leader(self) -> str:
        """Wait for one that leads with a quorum."""
        end = monotonic() + WAIT_TIMEOUT_S
        first = next(iter(self.workers))
        while monotonic() < end:
            for name in self.workers:
                leader_status = self.ears[name].leader_status
                if leader_status.is_leader and leader_status.quorum:
                    return name
            self.ears[first].wait(lambda: True)
            threading.Event().wait(0.01)
        raise AssertionError("no leader")

    def barrier(self, name: str, barrier_id: str) -> None:
        """Repeated until it is done: one that runs into an election is not."""
        ear = self.ears[name]
        for attempt in range(10):
            this = f"{barrier_id}/{attempt}"
            self.workers[name].barrier(this)
            ear.wait(lambda this=this: ear.has(BarrierDone, barrier_id=this))
            if ear.has(BarrierDone, barrier_id=this, ok=True):
                return
        raise AssertionError("no barrier was passed")

    def commit(self, name: str, command: str) -> None:
        """Proposed until it is applied here, as a coordinator does it."""
        ear = self.ears[name]
        end = monotonic() + WAIT_TIMEOUT_S
        while command not in ear.state:
            assert monotonic() < end, f"{command} was not applied at {name}"
            self.workers[name].propose(command.encode())
            ear.comes_true(lambda: command in ear.state, 0.5)


def with_keys(loopback: Loopback) -> Loopback:
    pairs = {name: zmq.curve_keypair() for name in loopback.names}
    for name in loopback.names:
        peers = tuple((other, pairs[other][0]) for other in loopback.names if other != name)
        loopback.keys[name] = RaftKeys(*pairs[name], peers)
    return loopback
