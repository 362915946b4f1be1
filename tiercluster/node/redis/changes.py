"""Atomic read-modify-write of one key, built from ordinary client requests.

A change reads the value with its version and stores only if the version is still the same;
otherwise it retries. A deletion is conditional on the version in the same way.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tiercluster.cluster.client.session.operations import (
    DeleteOp,
    GetOp,
    OnceStoreOp,
    Part,
)
from tiercluster.cluster.errors import ProtocolError
from tiercluster.cluster.protocol.messages import (
    MAX_BODY_BYTES,
    UNSTORED,
    Mode,
    Reply,
)

from .arguments import KEEP
from .resp import CommandError
from .state import Steps
from .values import flags_for, text_of

NO_VERSION = 0  # no entry has this version
TRIES = 100  # a try fails only if another write succeeded, so some caller always progresses


class BoundedRead(GetOp):
    """A read that ends with an error once its values exceed what an answer may hold."""

    size_bytes = 0

    def read_reply(self, part: Part, reply: Reply) -> Part:
        left = super().read_reply(part, reply)
        self.size_bytes = sum(map(len, filter(None, self.datas)))
        if len(self.keys) > 1 and self.size_bytes + bool(left) > MAX_BODY_BYTES:
            raise ProtocolError(f"the values together exceed {MAX_BODY_BYTES} bytes")
        return left


class DeleteOnceOp(DeleteOp):
    """Deletes a value that is returned to the client. A retry would find nothing to return."""

    is_repeatable = False


class Current(NamedTuple):
    """A key's current entry. ``ttl``: seconds left, None: it never expires."""

    data: bytes
    flags: int
    version: int
    ttl: float | None

    @property
    def text(self) -> bytes:
        """The value as Redis clients read it; CommandError if they cannot."""
        return text_of(self.data, self.flags)


class New(NamedTuple):
    """The replacement value. If ``flags`` is None, they are derived from the data."""

    data: bytes
    ttl: float | None = KEEP
    flags: int | None = None


def text_in(before: Current | None) -> bytes:
    return before.text if before is not None else b""


def require_text(before: Current | None) -> bool:
    """True, or WRONGTYPE. A command that returns the old value checks before it changes it."""
    text_in(before)
    return True


def current(key: bytes) -> Steps[Current | None]:
    """The value of a wire key, with its version and time to live."""
    operation = BoundedRead((key,), meta=True)
    yield operation
    found = operation.found(0)
    if found is None:
        return None
    return Current(found.data, found.flags, found.version, found.ttl)


def change(key: bytes, decide: Callable[[Current | None], New | None]) -> Steps[Current | None]:
    """Store the value that ``decide`` returns, unless it is None. Return the previous value."""
    for _ in range(TRIES):
        before = yield from current(key)
        new = decide(before)
        if new is None or (yield from _store_after(key, before, new)):
            return before
    raise too_busy()


def _store_after(key: bytes, before: Current | None, new: New) -> Steps[bool]:
    """Store the value unless the key was written since ``before``."""
    if before is None:
        return (yield from store_if(Mode.ADD, key, new))
    return (yield from store_if(Mode.CAS, key, new, before.version))


def store_if(mode: Mode, key: bytes, new: New, version: int = 0) -> Steps[bool]:
    """Store under the condition of ``mode``; return whether it held."""
    flags = flags_for(new.data) if new.flags is None else new.flags
    ttl = None if new.ttl == KEEP else new.ttl
    operation = OnceStoreOp(mode, (key,), (new.data,), bytes((flags,)), ttl, version)
    operation.keeps_ttl = new.ttl == KEEP
    yield operation
    if operation.versions[0] == UNSTORED:
        raise not_stored()
    return bool(operation.versions[0])


def remove(key: bytes) -> Steps[Current | None]:
    """Delete the key and return its value, which must be a string."""
    # A read that misses does not prove that the key is absent:
    # 1. The value is on a disk that does not answer, so the read is a miss.
    # 2. GETDEL answers nil, and its client takes the key for deleted.
    # 3. The disk answers again, and the next GET finds the value.
    # So a miss is confirmed by deleting NO_VERSION, which is refused while such a value may exist.
    # A value that shows up meanwhile is found by the read after it.
    is_miss_confirmed = False
    for _ in range(TRIES):
        before = yield from current(key)
        if before is None and is_miss_confirmed:
            return None
        require_text(before)
        operation = DeleteOnceOp((key,), before.version if before is not None else NO_VERSION)
        yield operation
        if operation.found[0]:
            return before
        is_miss_confirmed = before is None
    raise too_busy()


def too_busy() -> CommandError:
    return CommandError("TRYAGAIN too many concurrent writes to this key")


def not_stored() -> CommandError:
    return CommandError("OOM no tier could take the value: they are full, failing or too small")


def retime(
    key: bytes, ttl: float | None, condition: Callable[[Current], bool] = lambda _: True
) -> Steps[Current | None]:
    """Change a key's time to live if ``condition`` allows it. Return the previous entry."""

    def decide(before: Current | None) -> New | None:
        if before is None or not condition(before):
            return None
        return New(before.data, ttl, before.flags)

    return (yield from change(key, decide))
