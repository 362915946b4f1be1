"""An operator's terminal in a simulated world: the real commands and `Admin`, in virtual time.

A command runs outside the loop. Wherever it would block, the world goes on instead.
"""

from __future__ import annotations

import importlib
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from itertools import count
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest.mock import patch

from click.testing import CliRunner

from tests.simulation.checkers.invariants import Call
from tests.simulation.models.client_model import SimClient
from tests.simulation.worlds.world import ClusterWorld
from tiercluster.cli import connections
from tiercluster.cli.admin import proposals
from tiercluster.cli.invocation import Invocation
from tiercluster.cli.main import cli
from tiercluster.client import admin as admin_module
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.messages import Decided
from tiercluster.cluster.protocol.routing import Router
from tiercluster.common.clock import monotonic
from tiercluster.node.monitoring.health.view import View
from tiercluster.operations.operations import Operation
from tiercluster.tiermap import Command

HOST = "terminal"
STEP_S = 0.005  # between two checks whether a wait is over

# They are loaded on demand, which must not happen while a world has changed the number of slots.
for _name in ("check", "fault", "node", "status", "tier", "voter"):
    importlib.import_module(f"tiercluster.cli.admin.{_name}")


class Ran(NamedTuple):
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


class Terminal:
    """Runs CLI commands against a simulated world.

    Attributes:
        on_call: Called before and after each request.
        on_pause: Called whenever the command has waited or proposed, which outdates what it has
            seen so far.
    """

    def __init__(self, world: ClusterWorld) -> None:
        self._world = world
        self._loop = world.loop
        self._ids = count(1)
        self._client: SimClient | None = None
        self._raised: Exception | None = None
        self.on_call: Callable[[], None] = lambda: None
        self.on_pause: Callable[[], None] = lambda: None

    def run(self, line: str, seeds: tuple[str, ...]) -> Ran:
        """Run a command in a new process that knows these addresses."""
        self._loop.note(HOST, f"$ {line}")
        with self._process(seeds) as admin:
            session = Invocation(make_admin=lambda _: nullcontext(admin))
            result = CliRunner().invoke(cli, line.split(), obj=session)
        ran = Ran(int(result.exit_code), result.stdout, result.stderr)
        last = (ran.err or ran.out).splitlines()[-1:]
        self._loop.note(HOST, f"exit {ran.code} {last}")
        assert "unexpected" not in ran.err, ran.err
        assert ran.code != 2 or line.startswith("check"), ran.err
        return ran

    def look(self, seeds: tuple[str, ...]) -> View:
        with self._process(seeds) as admin:
            return connections.read_view(admin)

    @contextmanager
    def _process(self, seeds: tuple[str, ...]) -> Iterator[Admin]:
        world = self._world
        self._client = client = SimClient(self._loop, world.network, world.checkers, HOST, seeds)
        client.session.client = b"t%7d" % next(self._ids)
        self.on_pause()
        try:
            with self._in_virtual_time():
                yield _SimAdmin(self)
        finally:
            client.pause()
            for connection in [c for c in world.network.connections if c.host is client]:
                connection.close()
            if self._raised is not None:  # a command turns any exception into an exit code
                raise self._raised

    @contextmanager
    def _in_virtual_time(self) -> Iterator[None]:
        now = lambda: self._loop.now  # noqa: E731
        clock = SimpleNamespace(time=now, sleep=self._sleep)
        changes: list[tuple[Any, str, object]] = [
            (connections, "ThreadPoolExecutor", _one_after_the_other),
            (proposals, "envelope", self._envelope),
        ]
        for name, module in sorted(sys.modules.items()):
            if name.startswith("tiercluster.cli.") or module is admin_module:
                for attribute, real, fake in (("time", time, clock), ("monotonic", monotonic, now)):
                    if getattr(module, attribute, None) is real:
                        changes.append((module, attribute, fake))
        with ExitStack() as stack:
            for change in changes:
                stack.enter_context(patch.object(*change))
            yield

    def _envelope(self) -> dict[str, str | float]:
        return {"id": f"cli-{next(self._ids)}", "by": "operator", "time": self._loop.now}

    def call(self, operation: Operation, timeout_s: float) -> None:
        assert self._client is not None
        call = Call(HOST, type(operation).__name__, b"-admin")
        ended = list[Call]()
        self.on_call()
        self._client.begin(operation, call, timeout_s, ended.append)
        self._go_on(lambda: bool(ended))
        self.on_call()
        if call.error is not None:
            raise call.error

    def wait_for_map(self, version: int, until: float) -> Router | None:
        assert self._client is not None
        feed = self._client.session.feed
        self._go_on(lambda: feed.version > version or self._loop.now >= until)
        return feed.router

    def _sleep(self, seconds: float) -> None:
        until = self._loop.now + seconds
        self._go_on(lambda: self._loop.now >= until)
        self.on_pause()

    def _go_on(self, is_over: Callable[[], bool]) -> None:
        try:
            while not is_over():
                self._loop.run(self._loop.now + STEP_S)
        except Exception as error:
            self._raised = error
            raise


class _SimAdmin(Admin):
    def __init__(self, terminal: Terminal) -> None:
        self._timeout = connections.CALL_S
        self._terminal = terminal
        pool: Any = terminal  # it has the two calls of a pool that `Admin` makes
        self._pool = pool

    def propose(self, command: Command) -> Decided:
        try:
            return super().propose(command)
        finally:
            self._terminal.on_pause()

    def watch(self, version: int, timeout: float) -> Any:
        try:
            return super().watch(version, timeout)
        finally:
            self._terminal.on_pause()


def _one_after_the_other(threads: int) -> Any:
    return nullcontext(SimpleNamespace(map=map))
