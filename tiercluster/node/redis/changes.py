"""Sends Redis commands to the node that owns their keys, which runs them atomically.

A command that reads a key and then writes it is written once. At the port it ends in `change`,
which sends it on. At the owner it runs again, and the same call applies it to the `View`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from struct import pack, unpack_from
from typing import NamedTuple

from tiercluster.cluster.protocol.codec import values_of
from tiercluster.cluster.protocol.messages import (
    MAX_REQUEST_KEYS,
    MAX_TRANSACTION_BYTES,
    MAX_TRANSACTION_COMMANDS,
    Fields,
    Kind,
    Reply,
    Transact,
    Transacted,
    WireError,
)
from tiercluster.cluster.protocol.routing import slots_of
from tiercluster.cluster.session.operations import ClusterOp, KeyIndices, check
from tiercluster.errors import ProtocolError

from .resp import Answer, CommandError, Encoded, Request
from .state import ClientState, CommandSteps, Steps
from .values import check_keys, checked_key, prefixed
from .view import View

MAX_WORDS = 50_000  # in the commands of one transaction
SIZE_BYTES = 4  # for each word, besides its own
CROSS_SLOT = (
    "CROSSSLOT Keys in request don't hash to the same slot: "
    "give keys that must change together one hash tag, as in {user1}:a and {user1}:b"
)
LIMITS = (
    f"{MAX_TRANSACTION_COMMANDS} commands, {MAX_REQUEST_KEYS} keys, {MAX_WORDS} arguments "
    f"and {MAX_TRANSACTION_BYTES >> 20} MiB"
)


def change(
    client: ClientState, request: Request, apply: Callable[[View, bytes], Answer]
) -> CommandSteps:
    """Run a read-modify-write command atomically at the owner of its key, and return the reply.

    Args:
        client: The connection.
        request: The calling command, which is sent to the owner. Its first argument is the key.
        apply: Called at the owner with the view and the encoded key; returns the reply.
    """
    key = checked_key(client.prefix, request[1])
    if client.view is not None:
        return apply(client.view, key)
    return (yield from at_owner(client, request, request[1:2]))


def at_owner(
    client: ClientState, request: Request, keys: list[bytes], is_write: bool = True
) -> CommandSteps:
    """Run a command as a transaction at the owner of its keys, and return the reply.

    Raises:
        CommandError: The keys are invalid or in several slots, or the command is too large.
    """
    check_keys(keys)
    transaction = Transaction()
    transaction.add(client.prefix, request, prefixed(client.prefix, keys), is_write)
    if transaction.is_too_large:
        raise CommandError(f"ERR an atomic step has at most {LIMITS}")
    if len(set(slots_of([*transaction.keys]))) > 1:
        raise CommandError(CROSS_SLOT)
    return Encoded((yield from transaction.run(client)).answers)


class Outcome(NamedTuple):
    """The result of a transaction.

    Attributes:
        answers: The encoded reply to each command; empty if the transaction was aborted.
        is_aborted: Whether a watched key has changed, so that no command ran.
        stamps: For a WATCH, the numbers by which the owner later detects changes of the keys.
    """

    answers: Sequence[bytes]
    is_aborted: bool
    stamps: Sequence[int]


class Transaction:
    """Collects commands on the keys of one hash slot, to run them atomically at the slot's owner.

    Args:
        watched: For each watched key, the number that WATCH got from the owner to detect changes.
            The commands run only if these numbers are unchanged.
    """

    def __init__(self, watched: Mapping[bytes, int] | None = None) -> None:
        self.keys: dict[bytes, None] = dict.fromkeys(watched or ())
        self._stamps = tuple(watched.values()) if watched else ()
        self._words: list[bytes] = []
        self._counts: list[int] = []
        self.size_bytes = 0
        self._read_keys: dict[bytes, None] = {}
        self.is_write = False

    def add(self, prefix: bytes, request: Request, keys: Iterable[bytes], is_write: bool) -> None:
        """Add a command in the database with this prefix; ``keys``: its encoded keys."""
        command_keys = dict.fromkeys(keys)
        self.keys |= command_keys
        self._words.append(prefix)
        self._words += request
        self._counts.append(1 + len(request))
        self.size_bytes += sum(map(len, request), len(prefix)) + SIZE_BYTES * self._counts[-1]
        self.is_write |= is_write
        # Keys are tracked before the transaction runs, when nobody knows which a script will read.
        if not is_write or request[0] == b"EVAL":
            self._read_keys |= command_keys

    @property
    def is_too_large(self) -> bool:
        """Whether the transaction has too many commands, keys, arguments or bytes to be sent."""
        return (
            len(self._counts) > MAX_TRANSACTION_COMMANDS
            or len(self.keys) > MAX_REQUEST_KEYS
            or len(self._words) > MAX_WORDS
            or self.size_bytes + SIZE_BYTES > MAX_TRANSACTION_BYTES
        )

    def run(self, client: ClientState) -> Steps[Outcome]:
        """Send the transaction to the owner, and return its outcome.

        Raises:
            CommandError: The owner has failed the whole transaction.
        """
        fields = Transact(tuple(self.keys), tuple(self._counts), client.protocol, self._stamps)
        kind = TransactOp if self.is_write else ReadingTransactOp
        operation = kind(fields, self._words, tuple(self._read_keys))
        yield operation
        result = operation.result
        if result.error:
            raise CommandError(result.error)
        client.server.hits += result.hits
        client.server.misses += result.misses
        return Outcome(operation.answers, result.is_aborted, result.stamps)


class TransactOp(ClusterOp):
    """The operation that carries a transaction to the owner of its keys.

    It is routed by the first key alone: all keys have one owner, and a retry never splits them.

    Attributes:
        read_keys: The keys whose values a client may cache afterwards.
    """

    kind = Kind.TRANSACT
    result = Transacted()
    answers: Sequence[bytes] = ()

    def __init__(
        self, fields: Transact, words: Sequence[bytes], read_keys: Sequence[bytes]
    ) -> None:
        self.keys = fields.keys[:1]
        self.read_keys = read_keys
        self._fields = fields
        self.words = words
        self._body = pack_words(words)

    def total_size(self) -> int:
        return len(self._body)

    def build_request(self, subset: KeyIndices) -> tuple[Fields, bytes]:
        return self._fields, self._body

    def read_reply(self, subset: KeyIndices, reply: Reply) -> KeyIndices:
        assert isinstance(reply.fields, Transacted)
        self.result = reply.fields
        if not (self.result.error or self.result.is_aborted):
            try:
                self.answers = unpack_words(reply.body)
            except WireError as error:
                raise ProtocolError(str(error)) from None
            check(len(self.answers) == len(self._fields.counts), "answers")
        return ()


class ReadingTransactOp(TransactOp):
    """A read-only transaction, which may be retried, and is served wherever a GET is."""

    kind = Kind.TRANSACT_READ


# --- the bodies of request and reply --------------------------------------------------------------


def pack_words(words: Sequence[bytes]) -> bytes:
    """Serialize byte strings as their count, then their sizes, then their contents."""
    return b"".join([pack(f"<{1 + len(words)}I", len(words), *map(len, words)), *words])


def unpack_words(body: bytes) -> list[bytes]:
    """Split a body made by `pack_words` into its byte strings; raise WireError if malformed."""
    count = int.from_bytes(body[:SIZE_BYTES], "little")
    start = SIZE_BYTES * (1 + count)
    if count > MAX_WORDS or start > len(body):
        raise WireError("a transaction's body is cut short, or has too many words")
    sizes = unpack_from(f"<{count}I", body, SIZE_BYTES)
    if start + sum(sizes) != len(body):
        raise WireError("a transaction's sizes do not match its body")
    return values_of(body, (start, *sizes))[1:]


def commands_in(fields: Transact, words: Sequence[bytes]) -> list[Request]:
    """Split a transaction's flat list of arguments into commands, each led by a database prefix.

    Raises:
        WireError: The arguments do not match the counts in ``fields``.
    """
    if len(words) != sum(fields.counts) or min(fields.counts, default=2) < 2:
        raise WireError("a transaction's commands do not match its words")
    rest = iter(words)
    return [[*islice(rest, count)] for count in fields.counts]
