"""A private copy of some keys at their owner, on which the commands of one transaction run.

The commands are the procedures that run at the port. Here the view carries out their operations,
and keeps what they change to itself until `owner.Transactions` commits all of it. Time stands
still.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager
from math import inf
from typing import NoReturn, Protocol

from tiercluster.cluster.protocol.messages import Mode
from tiercluster.node.store.entries.store import Found
from tiercluster.node.store.entries.verbs import expires_at, seconds_left
from tiercluster.node.store.tiers.entry import GONE, NEVER
from tiercluster.store.operations import (
    DeleteOp,
    GetOp,
    Operation,
    PeekOp,
    StoreOp,
    TouchOp,
    UnixTime,
)
from tiercluster.values.serialization import ENCODING, PERSISTENT, RAW

from .resp import Answer, CommandError
from .values import bare_key, flags_for, text_of

# A transaction holds up its shard, so its work is limited. It is estimated and not measured: the
# outcome does not depend on how busy the host is.
MAX_WORK_US = 40_000
BYTES_PER_US = 4000  # of values that are read, written or answered
BUILT_BYTES_PER_US = 1000  # of values that a command puts together, in memory that is new
DECODED_BYTES_PER_US = 400  # of values that `Client` has serialized
TOO_MUCH = (
    "ERR too much work for one atomic step, so nothing was changed: "
    "use a shorter script or smaller values, or send fewer commands in one MULTI "
    "(redis-py: pipeline(transaction=False))"
)

_NEW = 1  # in place of a version, until the entry is committed
_SET = Mode.SET
_ADD = Mode.ADD

Call = Callable[[list[bytes]], Answer]


class Abandoned(Exception):
    """Aborts a transaction without changing anything.

    The message is the error for the client. Without a message, an entry has to be fetched first,
    and the transaction then runs again.
    """


class Find(Protocol):
    """A lookup in the owner's store that never waits."""

    def __call__(self, key: bytes, /) -> Found | None:
        """Return a key's entry, or None if there is none; raise Abandoned if it needs fetching."""


class View:
    """A transaction's private copy of its keys, which buffers changes until the commit.

    Args:
        keys: The encoded keys that the transaction may use.
        find: Looks up a stored entry.
        call: Runs a command for a script.
        now: The monotonic time in seconds.
        wall: The same moment in Unix time.

    Attributes:
        stored: The entries that were looked up, as they are in the store.
        changes: The buffered changes. None is a delete, an entry with the place GONE is a new
            value, and any other entry changes only the expiry.
        read_keys: The keys whose values were read.
        may_write: False while a read-only script runs.
        work_left_us: The remaining budget in estimated microseconds; negative once abandoned.
    """

    def __init__(
        self, keys: Container[bytes], find: Find, call: Call, now: float, wall: float
    ) -> None:
        self._keys = keys
        self._find = find
        self._call = call
        self._now = now
        self.wall = wall
        self.stored: dict[bytes, Found | None] = {}
        self.changes: dict[bytes, Found | None] = {}
        self.read_keys: set[bytes] = set()
        self.may_write = True
        self.work_left_us = MAX_WORK_US
        self._why: tuple[object, ...] | None = None  # the arguments of the first `Abandoned`

    # --- limits -----------------------------------------------------------------------------------

    def spend(self, work_us: int) -> None:
        """Charge estimated microseconds of work to the transaction's time budget.

        Raises Abandoned if the budget is exceeded, or if the transaction was already aborted.
        """
        self.work_left_us -= work_us
        if self.work_left_us < 0:
            self.abandon(Abandoned(TOO_MUCH))

    def abandon(self, why: Abandoned) -> NoReturn:
        """Abort the transaction by raising Abandoned.

        Every later `spend` raises too, so a script cannot continue by catching the error.
        """
        # Keep only the arguments: the exception's traceback would form a cycle with all the values.
        self._why = why.args if self._why is None else self._why
        self.work_left_us = -1
        raise Abandoned(*self._why)

    @contextmanager
    def confined(self, keys: Iterable[bytes], may_write: bool) -> Iterator[Call]:
        """Restrict the view to a script's declared keys, and yield the function to run commands.

        If the script raises CommandError, its changes are undone.
        """
        all_keys = self._keys
        before = self.changes.copy()
        self._keys = {key for key in keys if key in all_keys}
        self.may_write = may_write
        try:
            self.spend(len(before) // 50 + len(self._keys))
            yield self._call
        except CommandError:
            self.changes = before
            raise
        finally:
            self._keys = all_keys
            self.may_write = True

    # --- entries ----------------------------------------------------------------------------------

    def entry(self, key: bytes) -> Found | None:
        """Return a key's entry as the transaction sees it, including its uncommitted changes.

        The result is None for a missing key. Raises CommandError if the transaction or script has
        not declared that it uses the key.
        """
        self.check_declared(key)
        if key in self.changes:
            return self.changes[key]
        if key not in self.stored:
            try:
                self.stored[key] = self._find(key)
            except Abandoned as why:
                self.abandon(why)
        return self.stored[key]

    def read(self, key: bytes) -> Found | None:
        """Return a key's entry as the transaction sees it, and record that its value was read.

        The transaction's time budget is charged according to the value's size.
        """
        found = self.entry(key)
        self.read_keys.add(key)
        if found is not None:
            per_us = BYTES_PER_US if found.flags & ENCODING <= RAW else DECODED_BYTES_PER_US
            self.spend(len(found.value) // per_us)
        return found

    def text(self, key: bytes) -> bytes | None:
        """Return the value as a Redis string, or None; raise CommandError for another type."""
        found = self.read(key)
        return None if found is None else text_of(found.value, found.flags & ENCODING)

    def write(self, key: bytes, value: bytes, expires: float, persist: bool = False) -> None:
        """Store a value without a look at the old one; CommandError if it is too large."""
        self.check_declared(key)
        new = Found(_NEW, flags_for(value) | (PERSISTENT if persist else 0), expires, value, GONE)
        self.spend(len(value) // BYTES_PER_US)
        self.changes[key] = new if expires > self._now else None

    def rewrite(self, key: bytes, value: bytes) -> None:
        """Replace a value, keeping the key's expiry and whether it is persistent."""
        found = self.entry(key)
        self.spend(len(value) // BUILT_BYTES_PER_US)
        if found is None:
            self.write(key, value, NEVER)
        else:
            self.write(key, value, found.expires, bool(found.flags & PERSISTENT))

    def copy(self, found: Found, key: bytes) -> None:
        """Store an entry under another key, with its type and its expiry."""
        self.check_declared(key)
        self.spend(len(found.value) // BYTES_PER_US)
        self.changes[key] = Found(_NEW, found.flags, found.expires, found.value, GONE)

    def retime(self, key: bytes, expires: float) -> bool:
        """Change the key's expiry; return whether there is such a key."""
        found = self.entry(key)
        if found is not None:
            self.changes[key] = found._replace(expires=expires) if expires > self._now else None
        return found is not None

    def remove(self, key: bytes) -> bool:
        return self.retime(key, -inf)

    def expiry(self, ttl: float | None) -> float:
        """Convert the ``ttl`` of an operation to an expiry time in monotonic seconds."""
        return expires_at(ttl - self.wall if type(ttl) is UnixTime else ttl, self._now)

    def check_declared(self, key: bytes) -> None:
        """Raise CommandError unless the transaction or script has declared this encoded key."""
        if key not in self._keys:
            name = bare_key(key)[:100].decode(errors="replace")
            raise CommandError(
                f"ERR a script may use only its declared keys: pass '{name}' in KEYS"
            )

    # --- operations -------------------------------------------------------------------------------

    def carry_out(self, operation: Operation) -> None:
        """Execute an operation on the transaction's private copy, and fill in its results."""
        self.spend(len(operation.keys))
        match operation:
            case GetOp():
                self._get(operation)
            case StoreOp():
                self._store(operation)
            case TouchOp():
                expires = self.expiry(operation.ttl)
                operation.found = [self.retime(key, expires) for key in operation.keys]
            case DeleteOp():
                operation.found = [*map(self.remove, operation.keys)]
            case _:
                assert isinstance(operation, PeekOp)
                self._peek(operation)

    def _get(self, operation: GetOp) -> None:
        for at, found in enumerate(map(self.read, operation.keys)):
            if found is not None:
                operation.put(at, found.value, found.flags & ENCODING)

    def _store(self, operation: StoreOp) -> None:
        expires = self.expiry(operation.ttl)
        mode = operation.mode
        for at, key in enumerate(operation.keys):
            if mode is _SET or (self.entry(key) is None) == (mode is _ADD):
                self.write(key, operation.datas[at], expires)
                operation.versions[at] = _NEW

    def _peek(self, operation: PeekOp) -> None:
        since = self.wall if operation.is_at else 0.0
        for at, found in enumerate(map(self.entry, operation.keys)):
            if found is not None:
                left = seconds_left(found.expires, self._now)
                operation.versions[at] = found.version
                operation.ttls[at] = None if left is None else since + left
