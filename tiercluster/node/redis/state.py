"""What a command runs with: the state of its connection, and that of this server."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar

from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.protocol.usage import NodeUsage
from tiercluster.node.access.check import ANYBODY, AccessCheck, Credential
from tiercluster.node.settings import NodeSettings
from tiercluster.store.operations import Operation
from tiercluster.tiermap import TierMap
from tiercluster.values.keys import DATABASES

from .lua_compiler import ScriptCache
from .resp import Answer
from .values import integer_in

if TYPE_CHECKING:
    from .view import View

# Yields the operations that a command needs, and returns its answer. `CommandQueue` resumes it when
# an operation is done, or throws the operation's error into it. Long work between operations yields
# None now and then, so that it can be continued in another turn.
T = TypeVar("T")
Steps = Generator[Operation | None, None, T]
CommandSteps = Steps[Answer]


class Together(Operation):
    """A request to run several command generators concurrently, and wait until all have ended.

    Their results are ignored.
    """

    is_repeatable = is_set = False

    def __init__(self, scripts: Sequence[CommandSteps]) -> None:
        self.scripts = scripts


@dataclass(frozen=True, slots=True)
class Command:
    """One entry of the command table, in the terms of Redis's COMMAND.

    Attributes:
        name: The name in lower case.
        arity: The number of arguments, including the name. A negative number is a minimum.
        run: The handler, which gets the arguments without the name.
        flags: Redis's flags, and ``at_once`` for a command that MULTI does not queue.
        first: The position of the first key; 0 if there are no keys.
        last: The position of the last key; -1 if keys continue to the end.
        step: The distance between two keys.
        for_owner: Rewrites the request before a batch sends it to the owner, as EVALSHA to EVAL.
    """

    name: str
    arity: int
    run: Callable[[ClientState, list[bytes]], Answer | CommandSteps]
    flags: tuple[str, ...] = ()
    first: int = 0
    last: int = 0
    step: int = 0
    for_owner: Callable[[ClientState, list[bytes]], Steps[list[bytes]]] | None = None

    def keys(self, request: list[bytes]) -> list[bytes]:
        """Return the arguments of a request that are keys."""
        if not self.first:
            return []
        if "movablekeys" in self.flags:  # their number precedes them
            count = integer_in(request[self.first - 1]) if len(request) > self.first else None
            keys = request[self.first : self.first + max(count or 0, 0)]
            return keys if len(keys) == count else []
        return request[self.first : len(request) if self.last < 0 else self.last + 1 : self.step]


class RunningBatch(Protocol):
    """An EXEC in progress."""

    @property
    def has_written(self) -> bool:
        """Whether the batch may have applied a write, and so must apply its remaining writes."""

    def discard_answers(self) -> None:
        """Free the replies that the batch has gathered."""


class Process(NamedTuple):
    """What this process uses: its memory (0: not known), and its processor time so far."""

    resident_bytes: int = 0
    user_s: float = 0.0
    system_s: float = 0.0


@dataclass(slots=True)
class ServerState:
    """The node-wide state for Redis commands: settings, routing, connections and statistics."""

    node: str
    wall_clock: Callable[[], float]
    password: bytes = b""
    router: Router = field(default_factory=lambda: Router(TierMap()))
    settings: NodeSettings = field(default_factory=NodeSettings)
    clock: Callable[[], float] = float  # monotonic seconds
    process: Callable[[], Process] = Process
    counters: Counter[str] = field(default_factory=Counter)  # the node's
    usages: dict[str, NodeUsage] = field(default_factory=dict)  # by member, the oldest first
    scripts: ScriptCache = field(default_factory=ScriptCache)
    credential: Credential = ANYBODY  # of all who know the password
    access: AccessCheck = field(default_factory=AccessCheck)
    max_clients: int = 0
    connections: int = 0  # accepted so far
    clients: dict[int, ClientState] = field(default_factory=dict)
    commands: int = 0
    hits: int = 0
    misses: int = 0

    @property
    def wall(self) -> float:
        """The current Unix time in seconds."""
        return self.wall_clock()

    @property
    def memory_bytes(self) -> int:
        """The combined capacity of the node's two in-memory tiers, hot and warm."""
        return self.settings.hot.capacity_bytes + self.settings.warm.capacity_bytes


@dataclass(slots=True)
class ClientState:
    """The state of one Redis connection.

    Attributes:
        queued: The commands since MULTI; None outside a batch.
        queued_bytes: The memory of those commands.
        queued_count: Their number, in which a multi-key command counts once for each key.
        watched: For each watched encoded key, the stamp by which its owner detects a change.
        view: The transaction's private copy of its keys. It is set only at the owner, in the
            substitute client with which a transaction runs.
    """

    id: int
    server: ServerState
    address: str = ""
    is_authenticated: bool = True  # has given the password, if there is one
    protocol: int = 2
    prefix: bytes = DATABASES[0]  # of the encoded keys in the selected database
    name: bytes = b""
    library: bytes = b""
    library_version: bytes = b""
    connected_at: float = 0.0
    last_command: str = ""
    queued: list[tuple[Command, list[bytes]]] | None = None
    queued_bytes: int = 0
    queued_count: int = 0
    watched: dict[bytes, int] = field(default_factory=dict)
    view: View | None = None
    is_batch_aborted: bool = False  # a command since MULTI was refused, so EXEC will fail
    has_failed_watch: bool = False  # and the client may not know, so EXEC will fail
    is_cluster_client: bool = False  # it has the map, so a wrong node answers MOVED
    is_tracking: bool = False  # it caches values, and wants invalidations
    tracking_mode: tuple[bytes, ...] = ()  # optin or optout, if it chose a mode
    is_closing: bool = False  # hang up after the answers
    is_closed: bool = False
    running_batch: RunningBatch | None = None
    held_bytes: int = 0  # of what its running commands have gathered

    @property
    def database(self) -> int:
        return DATABASES.index(self.prefix)

    def end_batch(self) -> None:
        self.queued = None
        self.watched = {}
        self.has_failed_watch = False

    @contextmanager
    def holding(self, size_bytes: int) -> Iterator[None]:
        """Count this memory as held by the connection for a while."""
        self.held_bytes += size_bytes
        try:
            yield
        finally:
            self.held_bytes -= size_bytes
