"""The commands of one connection, started and answered in order.

    take --> waiting --begin--> running --its answer, and all before it--> output

A command is a script that yields operations. While one waits for its replicas, the disk or another
node, later ones may run, unless they share a key with it or have no keys. So pipelined commands
wait concurrently, and the client still reads its own writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from types import GeneratorType
from typing import Protocol, cast

from tiercluster.cluster.errors import TierclusterError
from tiercluster.cluster.session.operation import Operation, Part
from tiercluster.cluster.wire import Reply

from .failures import failed
from .requests import Request
from .resp import Answer, CommandError, Push, encode
from .table import begin, find
from .talk import Command, Script, Talk

MAX_RUNNING = 64
# At either limit, further commands wait until the output is taken.
MAX_BEGUN = 128
MAX_OUTPUT_BYTES = 2**20


class Run:
    """A started command. ``answer`` is None until it is known. ``error`` is the failure of its last
    operation; the attributes after it are for use by `Asks`."""

    __slots__ = ("answer", "began", "command", "error", "is_late", "lane", "operation", "part",
                 "reply", "request", "script")  # fmt: skip

    def __init__(
        self, lane: Lane, command: Command | None, request: Request, script: Script | None
    ) -> None:
        self.lane = lane
        self.command = command
        self.request = request
        self.script = script
        self.answer: bytes | None = None
        self.error: TierclusterError | None = None
        self.operation: Operation | None = None
        self.part: Part = ()
        self.began = 0.0
        self.reply: Reply | None = None
        self.is_late = False

    def shares(self, keys: Iterable[bytes]) -> bool:
        """Whether a command with these keys has to wait for this one."""
        own = self.command.keys(self.request) if self.command is not None else []
        return not own or not set(own).isdisjoint(keys)


class Asks(Protocol):
    def ask(self, operation: Operation, run: Run) -> bool:
        """Carry out an operation. True: it is done, and ``run.error`` is set if it failed. False:
        `Lane.resume` follows."""


class Lane:
    def __init__(self, talk: Talk, asks: Asks) -> None:
        self.talk = talk
        self._asks = asks
        self._waiting: deque[Request] = deque()
        self._running: deque[Run] = deque()
        self._output: list[bytes] = []
        self._output_bytes = 0
        self._refusal = ""  # the error for input that could not be parsed
        self._begun = 0  # since the output was taken
        self.is_cut = False  # more commands can start once the output is taken

    @property
    def is_idle(self) -> bool:
        """No command is queued, so more input may be read."""
        return not self._waiting and not self._refusal and not self.talk.is_closing

    @property
    def _is_full(self) -> bool:
        return self._begun >= MAX_BEGUN or self._output_bytes > MAX_OUTPUT_BYTES

    @property
    def is_over(self) -> bool:
        """The connection can be closed once the output is sent."""
        return self.talk.is_closing and not self._running

    def take(self, request: Request) -> None:
        """Add a request, and start it if possible."""
        if self._running or self._waiting or self._is_full or self.talk.is_closing:
            self._waiting.append(request)
            self.go()
        else:
            self._begun += 1
            self._begin(find(request), request)

    def end(self, reason: str) -> None:
        """Answer the requests taken so far, then send this error and hang up."""
        self._refusal = reason
        self.go()

    def take_output(self) -> bytes:
        """The answers that can be sent, in order."""
        output, self._output, self._output_bytes, self._begun = self._output, [], 0, 0
        return output[0] if len(output) == 1 else b"".join(output)

    def go(self) -> None:
        """Start as many queued commands as possible."""
        waiting, self.is_cut = self._waiting, False
        while waiting and not self.talk.is_closing:
            command = find(waiting[0])
            if self._running and not self._may_join(command, waiting[0]):
                return
            if self._is_full:
                self.is_cut = True
                return
            self._begun += 1
            self._begin(command, waiting.popleft())
        if self._refusal and not self.talk.is_closing:
            self._answer(CommandError(self._refusal))
            self.talk.is_closing = True

    def _may_join(self, command: Command | None, request: Request) -> bool:
        """Whether a command may run concurrently with the running ones."""
        if command is None or not command.first or len(self._running) >= MAX_RUNNING:
            return False
        keys = command.keys(request)
        return not any(run.shares(keys) for run in self._running)

    def _begin(self, command: Command | None, request: Request) -> None:
        try:
            outcome = begin(self.talk, command, request)
        except CommandError as error:
            outcome = error
        if type(outcome) is not GeneratorType:
            self._answer(cast(Answer, outcome))
            return
        run = Run(self, command, request, outcome)
        self._running.append(run)
        self._go_on(run)

    def _answer(self, answer: Answer) -> None:
        """Answer a command that needed no operation."""
        encoded = encode(answer, self.talk.protocol)
        if self._running:
            run = Run(self, None, [], None)
            run.answer = encoded
            self._running.append(run)
        else:
            self.push(encoded)

    def resume(self, run: Run) -> None:
        """Continue a command whose pending operation (`Asks.ask` returned False) has finished."""
        self._go_on(run)
        self.go()

    def _go_on(self, run: Run) -> None:
        """Run a script until it ends or has to wait."""
        script = run.script
        assert script is not None
        try:
            while True:
                error, run.error = run.error, None
                operation = script.throw(error) if error is not None else next(script)
                run.operation = operation
                if not self._asks.ask(operation, run):
                    return
        except StopIteration as end:
            answer: Answer = end.value
        except CommandError as error:
            answer = error
        except TierclusterError as error:
            answer = failed(error, run.operation is None or run.operation.is_repeatable)
        run.answer = encode(answer, self.talk.protocol)
        self._send()

    def _send(self) -> None:
        """Output the finished answers, up to the first unfinished command."""
        running = self._running
        while running and running[0].answer is not None:
            answer = running.popleft().answer
            assert answer is not None
            self.push(answer)

    def tell(self, push: Push) -> None:
        """Output a push message, after the answers to the commands started so far."""
        if self.talk.protocol == 3:
            self._answer(push)

    def push(self, message: bytes) -> None:
        """Append an encoded message to the output."""
        self._output.append(message)
        self._output_bytes += len(message)
