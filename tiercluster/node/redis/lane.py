"""The commands of one connection, started and answered in order.

    take --> waiting --begin--> running --its answer, and all before it--> output

A command is a script that yields operations. While one waits for its replicas, the disk or another
node, later ones may run, unless they share a key with it or have no keys. So pipelined commands
wait concurrently, and the client still reads its own writes.

When the port's time in a turn is spent, no command begins, and a script is put off before its next
step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from types import GeneratorType
from typing import Protocol, cast

from tiercluster.cluster.client.session.operations import Operation, Part
from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.protocol.messages import Reply
from tiercluster.node.output import Output

from .resp import Answer, CommandError, Push, Request, pieces_of, size_of
from .table import begin, failed, find
from .talk import Command, CommandSteps, Talk

# Further commands wait while the running ones have this many keys, or hold this much.
MAX_RUNNING = 64
MAX_RUNNING_BYTES = 16 * 2**20
MAX_BEGUN = 128  # further commands wait until the output is taken


class Run:
    """A started command. ``answer`` is None until it is known. ``unasked``: the operation before
    which it was put off. ``error`` is the failure of its last operation; the attributes after it
    are for use by `Asks`."""

    def __init__(self, lane: Lane, script: CommandSteps | None) -> None:
        self.lane = lane
        self.script = script
        self.keys: Sequence[bytes] = ()
        self.request_bytes = self.held_bytes = 0
        self.answer: Sequence[bytes] | None = None
        self.unasked: Operation | None = None
        self.error: TierclusterError | None = None
        self.operation: Operation | None = None
        self.part: Part = ()
        self.began = 0.0
        self.reply: Reply | None = None
        self.is_late = False


class Asks(Protocol):
    def ask(self, operation: Operation, run: Run) -> bool:
        """Carry out an operation. True: it is done, and ``run.error`` is set if it failed. False:
        `Lane.resume` follows."""

    def has_time(self) -> bool:
        """Whether more work may begin in this turn."""

    def put_off(self, run: Run) -> None:
        """`Lane.resume` follows in a later turn."""


class Lane:
    def __init__(self, talk: Talk, asks: Asks) -> None:
        self.talk = talk
        self._asks = asks
        self._waiting: deque[Request] = deque()
        self._running: deque[Run] = deque()
        self._running_bytes = 0  # their requests, and answers that wait for earlier ones
        self.input_bytes = 0  # read from the connection, but not yet taken as requests
        self.output = Output()
        self._refusal = ""  # the error for input that could not be parsed
        self._begun = 0  # since the output was taken
        self.is_cut = False  # more commands can start in a later turn, once the output is taken

    @property
    def is_idle(self) -> bool:
        """No command is queued, so more input may be read."""
        return not self._waiting and not self._refusal and not self.talk.is_closing

    @property
    def held_bytes(self) -> int:
        """The memory that commands take until their answers are in the output."""
        talk = self.talk
        held = self.input_bytes + self._running_bytes + talk.held_bytes
        held += talk.queued_bytes if talk.queued else 0
        return held + sum(map(size_of, self._waiting)) if self._waiting else held

    def _must_wait(self) -> bool:
        return self._begun >= MAX_BEGUN or self.output.is_full or not self._asks.has_time()

    @property
    def is_over(self) -> bool:
        """The connection can be closed once the output is sent."""
        return self.talk.is_closing and not self._running

    def take(self, request: Request) -> bool:
        """Add a request, and start it if possible; False if the next one has to wait."""
        if self._running or self._waiting or self.talk.is_closing or self._must_wait():
            self._waiting.append(request)
            self._begin_waiting()
            return self.is_idle
        self._begin(find(request), request)
        return not self.talk.is_closing

    def end(self, reason: str) -> None:
        """Answer the requests taken so far, then send this error and hang up."""
        self._refusal = reason
        self._begin_waiting()

    def take_output(self) -> bytes:
        """The next bytes of the answers."""
        self._begun = 0
        return self.output.take()

    def go(self) -> None:
        """Start as many queued commands as possible."""
        self._begin_waiting()

    def _begin_waiting(self) -> None:
        waiting, self.is_cut = self._waiting, False
        while waiting and not self.talk.is_closing:
            command = find(waiting[0])
            if self._running and not self._may_join(command, waiting[0]):
                return
            if self._must_wait():
                self.is_cut = True
                return
            self._begin(command, waiting.popleft())
        if self._refusal and not self.talk.is_closing:
            self._answer(CommandError(self._refusal))
            self.talk.is_closing = True

    def _may_join(self, command: Command | None, request: Request) -> bool:
        """Whether a command may run concurrently with the running ones."""
        running = self._running
        if command is None or not command.first or len(running) >= MAX_RUNNING:
            return False
        if self._running_bytes > MAX_RUNNING_BYTES or not all(run.keys for run in running):
            return False
        if sum([len(run.keys) for run in running]) >= MAX_RUNNING:
            return False
        return {key for run in running for key in run.keys}.isdisjoint(command.keys(request))

    def _begin(self, command: Command | None, request: Request) -> None:
        self._begun += 1
        try:
            outcome = begin(self.talk, command, request)
        except CommandError as error:
            outcome, self.talk.is_spoiled = error, True
        if type(outcome) is not GeneratorType:
            self._answer(cast(Answer, outcome))
            return
        run = Run(self, outcome)
        self._running.append(run)
        self._go_on(run)
        self._send()
        if self._running:  # it waits, or its answer does
            assert command is not None
            run.keys, run.request_bytes = command.keys(request), size_of(request)
            self._weigh(run)

    def _answer(self, answer: Answer) -> None:
        """Answer a command that needed no operation."""
        run = Run(self, None)
        run.answer = pieces_of(answer, self.talk.protocol)
        self._running.append(run)
        self._weigh(run)
        self._send()

    def resume(self, run: Run) -> None:
        """Continue a command that was put off, or whose pending operation has finished."""
        self._go_on(run)
        self._weigh(run)
        self._send()
        self.go()

    def _go_on(self, run: Run) -> None:
        """Run a script until it ends or has to wait."""
        script, asks = run.script, self._asks
        assert script is not None
        operation, run.unasked = run.unasked, None
        try:
            while operation is None or asks.ask(operation, run):
                error, run.error = run.error, None
                operation = script.throw(error) if error is not None else next(script)
                run.operation = operation or run.operation
                if not asks.has_time():
                    run.unasked = operation
                    asks.put_off(run)
                    break
            return
        except StopIteration as end:
            answer: Answer = end.value
        except CommandError as error:
            answer = error
        except TierclusterError as error:
            answer = failed(error, run.operation is None or run.operation.is_repeatable)
        run.answer = pieces_of(answer, self.talk.protocol)
        run.operation = run.reply = None

    def _weigh(self, run: Run) -> None:
        """Count what a command holds while it waits, or while its answer does."""
        held = run.request_bytes + sum(map(len, run.answer or ()))
        held += run.operation.total_size() if run.operation is not None else 0
        self._running_bytes += held - run.held_bytes
        run.held_bytes = held

    def _send(self) -> None:
        """Output the finished answers, up to the first unfinished command."""
        running = self._running
        while running and (answer := running[0].answer) is not None:
            self._running_bytes -= running.popleft().held_bytes
            self.output.add(answer)

    def tell(self, push: Push) -> None:
        """Output a push message, after the answers to the commands started so far."""
        if self.talk.protocol == 3:
            self._answer(push)
