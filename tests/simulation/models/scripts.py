"""Runs the client's own scripts on simulated clients, with their pauses and their channels."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from itertools import count
from typing import Any

from tests.simulation.checkers.promises import Call
from tiercluster.cluster.large import transfer
from tiercluster.errors import TierclusterError
from tiercluster.operations.steps import CpuWork, FileWork, Pause, Procedure
from tiercluster.procedures.failures import Swallowed

from .channel_model import Thread, run_job, run_thread
from .client_model import SimClient
from .loop import Loop
from .network import Network

CALL_S = 1.0
SLICE_S = 0.1  # a tenth of the product's, like the times of an upload's lease


class Traced(Swallowed):
    """Puts the errors that a client would log into the trace."""

    def __init__(self, loop: Loop) -> None:
        super().__init__()
        self._loop = loop

    def note(self, error: TierclusterError, consequence: str = "", subject: str = "") -> None:
        self._loop.note("-", f"{consequence}: {error}")


class Scripts:
    """Runs client procedures in virtual time, and counts those in progress."""

    def __init__(self, network: Network) -> None:
        self._loop = network.loop
        self._network = network
        self._working: dict[Procedure[None], Context] = {}  # Like a task, each has its own context.
        self._steps = count()
        self._running: dict[int, Callable[[], None]] = {}  # what each job calls at its end, by id

    def start(self, client: SimClient, procedure: Procedure[None]) -> None:
        self._working[procedure] = copy_context()
        self._go_on(client, procedure)

    def wait(self) -> None:
        """Run the world until all scripts have ended."""
        while self._working:
            self._loop.run(self._loop.now + 0.1)

    def _run_jobs(self, client: SimClient, procedure: Any, work: Any) -> None:
        """Run transfers concurrently, in place of `transfer._run_together` and `_wait_for`."""
        (jobs,) = work.args

        def thread(job: transfer.PartTransfer) -> Thread[None]:
            yield from run_job(self._network, client, job)
            self._loop.note(client.name, f"channel to {job.node}: {job.moved_bytes} {job.error!r}")
            self._running.pop(id(job))()

        def resume(is_due: bool) -> None:
            running = [job for job in jobs if id(job) in self._running]
            if waits and (is_due or not running):
                waits.clear()
                self._go_on(client, procedure, answer=running)

        waits = [self._loop.now]  # emptied once the procedure has been resumed
        self._loop.after(SLICE_S, partial(resume, is_due=True))
        is_new = "inline_count" in work.keywords
        for job in jobs:
            if is_new or id(job) in self._running:
                self._running[id(job)] = partial(resume, is_due=False)
        if is_new:
            for job in jobs:
                run_thread(self._loop, thread(job), lambda: client.is_running)
        resume(is_due=False)

    def _go_on(
        self,
        client: SimClient,
        procedure: Any,
        error: BaseException | None = None,
        answer: object = None,
    ) -> None:
        if not client.is_running:
            self._loop.after(0.05, self._go_on, client, procedure, error, answer)
            return
        run = self._working[procedure].run
        try:
            step = run(procedure.send, answer) if error is None else run(procedure.throw, error)
        except StopIteration:
            del self._working[procedure]
            return
        if isinstance(step, Pause):
            self._loop.after(step.seconds, self._go_on, client, procedure)
            return
        if isinstance(step, CpuWork):  # It takes no virtual time.
            try:
                result = step.function()
            except TierclusterError as failure:
                self._loop.after(0.0, self._go_on, client, procedure, failure)
            else:
                self._loop.after(0.0, self._go_on, client, procedure, None, result)
            return
        if isinstance(step, FileWork):
            self._run_jobs(client, procedure, step.function)
            return
        step.until = min(step.until, self._loop.now + CALL_S)
        name = b"-%d" % next(self._steps)  # the other checkers must not compare two of them
        call = Call(client.name, f"step of a script {step.name}", name)

        def ended(call: Call) -> None:
            self._loop.after(0.0, self._go_on, client, procedure, call.error)

        client.begin(step, call, step.until - self._loop.now, ended)
