"""The commands of one connection: parsed, started and answered in order.

    unread --parse--> blocked --start--> running --its answer, and all before it--> output

A command is a procedure that yields operations. While one waits for its replicas, the disk or
another node, later ones may run, unless they share a key with it or have no keys. So pipelined
commands wait concurrently, and the client still reads its own writes. Nothing is parsed beyond the
first command that cannot start: the rest of a pipeline waits as the bytes that it came in.

When the port's time in a turn is spent, no command starts, and a procedure is deferred before its
next step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from types import GeneratorType
from typing import Protocol, cast

from tiercluster.errors import TierclusterError
from tiercluster.node.access.backpressure import Output
from tiercluster.store.operations import Operation
from tiercluster.values.limits import MAX_KEY_BYTES

from .long_work import PIECE_BYTES, SLICE_KEYS
from .resp import (
    Answer,
    CommandError,
    MalformedRequest,
    Push,
    Request,
    RequestReader,
    pieces_of,
    redis_error,
    size_of,
)
from .state import ClientState, Command, CommandSteps, Together
from .table import find, start

# Further commands wait while the running ones have this many keys, or hold this much.
MAX_RUNNING = 64
MAX_RUNNING_BYTES = 16 * 2**20
MAX_STARTED = 128  # further commands wait until the output is taken


class Run:
    """A command that has started, and whose reply has not been output yet.

    Attributes:
        queue: The queue of the command's connection.
        script: The generator that implements the command; None if the reply was known at once.
        keys: The keys that later commands must not use meanwhile; empty if the command runs alone.
        request_bytes: The memory of the request.
        held_bytes: The memory that the queue currently counts for this command.
        answer: The encoded reply in pieces; None until it is known.
        operation: The last operation that the generator has yielded.
        error: The failure of that operation, which is thrown into the generator.
        deferred: A yielded operation that waits for a later turn to be executed.
        parent: The run that has started this one through a `Together`.
        children: How many runs started by this one are unfinished.
    """

    parent: Run | None = None
    children = 0
    is_read_only = False

    def __init__(self, queue: CommandQueue, script: CommandSteps | None) -> None:
        self.queue = queue
        self.script = script
        self.keys: Sequence[bytes] = ()
        self.request_bytes = self.held_bytes = 0
        self.answer: Sequence[bytes] | None = None
        self.operation: Operation | None = None
        self.error: TierclusterError | None = None
        self.deferred: Operation | None = None


class Executor(Protocol):
    """Carries out the operations of commands."""

    def execute(self, operation: Operation, run: Run) -> bool:
        """Start an operation for a command.

        Returns:
            True if the operation has already finished; ``run.error`` is then set if it failed.
            False if `CommandQueue.continue_run` will be called when it finishes.
        """

    def has_time(self) -> bool:
        """Return whether this iteration of the event loop has time left to begin more work."""

    def defer(self, run: Run) -> None:
        """Schedule `CommandQueue.continue_run` for a later turn of the event loop."""


class CommandQueue:
    """Parses, runs and answers the commands of one Redis connection (a `ConnectionProtocol`).

    Args:
        client: The connection's state.
        executor: Carries out the commands' operations.
        on_lost: Called with the client's id when the connection has closed.
    """

    body = None

    def __init__(
        self, client: ClientState, executor: Executor, on_lost: Callable[[int], object]
    ) -> None:
        self.client = client
        self._executor = executor
        self._on_lost = on_lost
        self._reader = RequestReader()
        self._unparsed: Iterator[Request] = iter(())  # the rest of the last input
        self._input_bytes = 0  # of the last input, until all of it is parsed
        self._unread: deque[bytes] = deque()  # the input after that
        self._unread_bytes = 0
        self._blocked: Request | None = None  # parsed, but not allowed to start yet
        self._running: deque[Run] = deque()  # in the order in which they must be answered
        self._running_bytes = 0  # their requests, and answers that wait for earlier ones
        self._started = 0  # since the output was taken
        self.output = Output()
        self.is_paused = False

    @property
    def held_bytes(self) -> int:
        client = self.client
        held = self._input_bytes + self._reader.held_bytes + self._running_bytes + client.held_bytes
        held += client.queued_bytes if client.queued else 0
        held += MAX_KEY_BYTES * len(client.watched)
        return held + self._unread_bytes + (self._reader.last_bytes if self._blocked else 0)

    @property
    def wants_input(self) -> bool:
        """Whether more input can be parsed now.

        A long request waits for the running commands, as together they might need too much memory.
        """
        if self._blocked is not None or self._unread or self.client.is_closing:
            return False
        return not self._running or self.held_bytes <= MAX_RUNNING_BYTES

    @property
    def reads_ahead(self) -> bool:
        return not self.client.is_closing

    @property
    def is_finished(self) -> bool:
        return self.client.is_closing and not self._running

    @property
    def is_identified(self) -> bool:
        return self.client.is_authenticated

    # --- input ------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        # A client that has waited for the error of its WATCH knows that it has no guard. redis-py
        # sends no UNWATCH then, and gives the connection to others, whose batches must not fail.
        client = self.client
        if client.has_failed_watch and client.last_command == "watch" and self._is_all_answered():
            client.has_failed_watch = False
        if self.wants_input:
            self._unparsed = self._reader.feed(data)
            self._input_bytes = len(data)
            self.resume()
        else:
            self._unread.append(data)
            self._unread_bytes += size_of([data])

    def _is_all_answered(self) -> bool:
        has_input = self._blocked or self._input_bytes or self._unread or self._reader.held_bytes
        return not (has_input or self._running or self._started)

    def eof_received(self) -> None:
        self.client.is_closing = True

    def connection_lost(self) -> None:
        """Drop all input and output. Running writes continue, and `held_bytes` counts them."""
        client = self.client
        client.is_closing = client.is_closed = True
        client.end_batch()
        self._blocked = None
        self.output = Output()
        self._reader = RequestReader()
        self._unparsed = iter(())
        self._unread.clear()
        self._input_bytes = self._unread_bytes = 0
        self._stop_reads()
        self._on_lost(client.id)

    def _stop_reads(self) -> None:
        """Free all replies, and cancel the commands that would only produce more replies.

        A running EXEC is the only running command, and is canceled unless it has begun to write.
        """
        batch = self.client.running_batch
        if batch is not None:
            batch.discard_answers()
        for run in self._running:
            if run.answer is not None:
                run.answer = ()
            elif run.script and (run.is_read_only if batch is None else not batch.has_written):
                run.script.close()  # the next `_advance` finds that it has ended
                run.deferred = None
            self._count_memory(run)

    def resume(self) -> None:
        self.is_paused = False
        if self._unread and not self._input_bytes and self._blocked is None:
            data = self._unread.popleft()
            self._unread_bytes -= size_of([data])
            self._unparsed = self._reader.feed(data)
            self._input_bytes = len(data)
        while not self.client.is_closing and (request := self._blocked or self._parse_next()):
            command = find(request)
            self._blocked = request
            if self._running and not self._may_join(command, request):
                return
            if self._started >= MAX_STARTED or self.output.is_full or not self._executor.has_time():
                self.is_paused = True
                return
            self._blocked = None
            self._start(command, request)
        self.is_paused = bool(self._unread) and not self.client.is_closing

    def _parse_next(self) -> Request | None:
        """Return the next complete request, or None.

        Malformed input is answered after the requests before it, and ends the connection.
        """
        self._reader.is_authenticated = self.client.is_authenticated
        try:
            request = next(self._unparsed, None)
        except MalformedRequest as error:
            self._answer(CommandError(f"ERR {error}"))
            request = None
            self.client.is_closing = True
        if request is None:
            self._input_bytes = 0
        return request

    def _may_join(self, command: Command | None, request: Request) -> bool:
        """Whether a command may run concurrently with the running ones."""
        running = self._running
        if command is None or not command.first or len(running) >= MAX_RUNNING:
            return False
        if self._running_bytes > MAX_RUNNING_BYTES or not all(run.keys for run in running):
            return False
        if sum([len(run.keys) for run in running]) >= MAX_RUNNING or len(request) > SLICE_KEYS:
            return False
        # The order of the answers alone would not do. A client sends SET k and GET k:
        # 1. The core refuses the SET for now, so the session will repeat it after a backoff.
        # 2. The GET is served at once, and finds the old value.
        # 3. The SET is applied. The client gets OK, and then the value from before its write.
        return {key for run in running for key in run.keys}.isdisjoint(command.keys(request))

    # --- running ----------------------------------------------------------------------------------

    def _start(self, command: Command | None, request: Request) -> None:
        self._started += 1
        try:
            outcome = start(self.client, command, request)
        except CommandError as error:
            outcome = _bare(error)
            self.client.is_batch_aborted = True
        if type(outcome) is not GeneratorType:
            self._answer(cast(Answer, outcome))
            return
        run = Run(self, outcome)
        self._running.append(run)
        self._advance(run)
        self._output_finished()
        if self._running:  # it waits, or its answer does
            assert command is not None
            # Nothing may overtake a WATCH, not even a command on another key:
            # 1. A client sends WATCH {t}version and GET {t}data. The GET is served first.
            # 2. Another client changes both keys. Only then the WATCH is served.
            # 3. EXEC finds no change, and stores what was made of the old data.
            is_alone = len(request) > SLICE_KEYS or command.name == "watch"
            run.keys = () if is_alone else command.keys(request)
            run.request_bytes = self._reader.last_bytes
            run.is_read_only = "readonly" in command.flags
            self._count_memory(run)

    def continue_run(self, run: Run) -> None:
        """Continue a command that was deferred, or whose operation has finished."""
        self._advance(run)
        self._count_memory(run)
        self._output_finished()
        self.resume()

    def _advance(self, run: Run) -> None:
        """Resume a command's generator, and execute its operations until it ends or has to wait."""
        script = run.script
        executor = self._executor
        assert script is not None
        operation, run.deferred = run.deferred, None
        try:
            while operation is None or (
                self._fork(run, operation)
                if type(operation) is Together
                else executor.execute(operation, run)
            ):
                error, run.error = run.error, None
                operation = script.throw(error) if error is not None else next(script)
                run.operation = operation or run.operation
                if not executor.has_time():
                    run.deferred = operation
                    executor.defer(run)
                    break
            return
        except StopIteration as end:
            answer: Answer = end.value
        except CommandError as error:
            answer = _bare(error)
        except TierclusterError as error:
            answer = redis_error(error, run.operation is None or run.operation.is_repeatable)
        run.answer = () if self.client.is_closed else pieces_of(answer, self.client.protocol)
        run.operation = None
        if run.parent is not None:
            run.answer = ()
            run.parent.children -= 1
            if not run.parent.children:
                executor.defer(run.parent)

    def _fork(self, run: Run, together: Together) -> bool:
        """Schedule a command's subtasks to run concurrently; return True if there are none."""
        run.children = len(together.scripts)
        for script in together.scripts:
            child = Run(self, script)
            child.parent = run
            self._executor.defer(child)
        return not run.children

    def _count_memory(self, run: Run) -> None:
        """Update the memory count of a command that waits, or whose reply waits.

        The values of a plain SET are already counted with its request.
        """
        held = run.request_bytes + sum(map(len, run.answer or ()))
        if run.operation is not None and not run.operation.is_set:
            held += run.operation.total_size()
        self._running_bytes += held - run.held_bytes
        run.held_bytes = held

    # --- output -----------------------------------------------------------------------------------

    def push(self, push: Push) -> None:
        """Output a push message, after the answers to the commands started so far."""
        if self.client.protocol != 3:
            return
        last = self._running[-1] if self._running else None
        # A long MGET may be followed by a message for each of its keys.
        if last and last.script is None and last.answer and last.held_bytes < PIECE_BYTES:
            last.answer = (b"".join([*last.answer, *pieces_of(push, 3)]),)
            self._count_memory(last)
        else:
            self._answer(push)

    def _answer(self, answer: Answer) -> None:
        """Queue a reply that is already known, to be sent after the replies to earlier commands."""
        run = Run(self, None)
        run.answer = pieces_of(answer, self.client.protocol)
        self._running.append(run)
        self._count_memory(run)
        self._output_finished()

    def _output_finished(self) -> None:
        """Output the finished answers, up to the first unfinished command."""
        running = self._running
        while running and (answer := running[0].answer) is not None:
            self._running_bytes -= running.popleft().held_bytes
            self.output.add(answer)

    def take_output(self) -> bytes:
        self._started = 0
        return self.output.take()


def _bare(error: CommandError) -> CommandError:
    """Copy an error without its traceback.

    The traceback would form a cycle with the frame that keeps the error, and the request's values
    would wait for the garbage collector.
    """
    return CommandError(str(error))
