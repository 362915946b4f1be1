"""An operation: the request of one call, split by the owners of its keys, and its results.

An operation knows its wire keys, writes the request for any part of them (`ask`) and takes the
answer for that part (`take`). `attempt` decides which node gets which part, and when.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import ClassVar, TypeVar

from tiercluster.cluster.errors import ProtocolError, TierclusterError
from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.wire import MAX_REQUEST_KEYS, MAX_VALUE_BYTES, Fields, Kind, Reply

T = TypeVar("T")
Part = tuple[int, ...]  # indices of keys


class Operation:
    """One call. ``node``: the member to ask, None: the owner of each key. ``until`` (monotonic
    seconds): an upper bound on the deadline; once sent, the deadline itself. ``is_write``: may have
    been applied even if no answer came. ``is_repeatable``: applying it again has the same effect.
    ``bad_request``: the error raised for a node's BAD_REQUEST."""

    kind: ClassVar[Kind]
    is_write: ClassVar[bool] = False
    is_repeatable: ClassVar[bool] = True
    bad_request: ClassVar[type[TierclusterError]] = ProtocolError
    node: str | None = None
    ring_version = float("inf")  # set if ``node`` is asked as an owner, in a map of this ring
    until = float("inf")
    keys: Sequence[bytes] = ()
    answered_by: str = ""  # the node whose answer is being taken
    router: Router | None = None  # in use when the last answer came
    calls: int = 1  # the number of user calls that it serves

    @property
    def is_set(self) -> bool:
        """Whether it stores without a condition: applied again, it might undo a newer write."""
        return self.kind is Kind.STORE and self.is_repeatable

    def ask(self, part: Part) -> tuple[Fields, bytes]:
        raise NotImplementedError

    def take(self, part: Part, reply: Reply) -> Part:
        """Take the answer and return the keys that must be asked for again. ProtocolError if it
        does not answer this part."""
        raise NotImplementedError

    def size(self, index: int) -> int:
        """Bytes that this key adds to the body of a request."""
        return 0

    def total_size(self) -> int:
        """The sum of `size` over all keys."""
        return 0

    def hits_and_misses(self) -> tuple[int, int]:
        """How many of the keys were found and how many not, if values were read."""
        return 0, 0


def picked(items: Sequence[T], part: Part) -> tuple[T, ...]:
    """The items of a part. Parts are in order, so one of full length is all of them."""
    return tuple(items if len(part) == len(items) else map(items.__getitem__, part))


def fits_one_message(operation: Operation) -> bool:
    """Whether all keys, and so any part of them, fit in one message."""
    return len(operation.keys) <= MAX_REQUEST_KEYS and operation.total_size() <= MAX_VALUE_BYTES


def split(operation: Operation, part: Part) -> Iterator[Part]:
    """Split a part into pieces that each fit in one message."""
    if operation.total_size() <= MAX_VALUE_BYTES:  # only the number of keys matters
        yield from (
            part[at : at + MAX_REQUEST_KEYS] for at in range(0, len(part), MAX_REQUEST_KEYS)
        )
        return
    start = body = 0
    for at, size in enumerate(map(operation.size, part)):
        if at - start >= MAX_REQUEST_KEYS or (body + size > MAX_VALUE_BYTES and at > start):
            yield part[start:at]
            start, body = at, 0
        body += size
    yield part[start:]


class LookOp(Operation):
    """Asks any member for the newest tier map; ``router`` is the answer. Only requests with an id
    above ``asked_after`` count: the answer to an earlier one may be older than the call."""

    kind = Kind.SUBSCRIBE
    keys = (b"",)
    asked_after = 0
