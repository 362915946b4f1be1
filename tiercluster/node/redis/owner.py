"""Runs a Redis transaction at the node that owns its keys: on a private copy, then committed.

    run --an entry is not in memory--> fetch all entries (`lookup`), and run again
     |--a watched key has changed, or a limit is reached--> nothing is changed
     '--> commit: every change, to the tiers and in one message to each replica

A run and its commit are one step of the shard, so no other request sees or changes half of it.
Entries are looked at only when a command needs them: a plain SET does not wait for a disk.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from types import GeneratorType
from typing import cast

from tiercluster.cluster.protocol.messages import (
    MAX_TRANSACTION_BYTES,
    OK,
    Kind,
    Refusal,
    Request,
    Status,
    Transact,
    Transacted,
    WireError,
)
from tiercluster.errors import TierclusterError
from tiercluster.node.common import effects
from tiercluster.node.common.effects import Origin
from tiercluster.node.common.wall_clock import WallClock
from tiercluster.node.settings import NodeSettings
from tiercluster.node.store.entries.lookup import NOT_NOW, Lookup, Outcome, Query, until_of
from tiercluster.node.store.entries.store import FAILED, EntryStore, Fetched, Found, LookupResult
from tiercluster.node.store.entries.tiering import Tiering
from tiercluster.node.store.entries.verbs import DISK_BEHIND, Verbs
from tiercluster.node.store.tiers.entry import GONE
from tiercluster.values.keys import DATABASES, is_internal

from .changes import commands_in, pack_words, unpack_words
from .resp import Answer, CommandError, encode, redis_error
from .scripts import compile_ahead
from .state import ClientState, ServerState
from .table import checked, find
from .view import BYTES_PER_US, MAX_WORK_US, Abandoned, Find, View

COMMAND_US = 10  # the work of a command, besides that for its keys and bytes
WORD_US = 2  # for each of its arguments
KEY_US = 8  # for each key of a transaction: to check it, to look it up, and to commit it
FREE_COMPILE_US = 4000  # after more than this, a transaction runs when it is sent again
UNPACKED_BYTES = 2**20  # of warm's blocks, in one run; `lookup` takes turns for more
KEYLESS = frozenset({"ping", "echo", "time"})  # the only commands without keys that run here
# The commands that do not look at a stored value, unless they have the option GET.
_NEED_NO_VALUES = frozenset(
    b"SET SETNX SETEX PSETEX MSET DEL UNLINK EXISTS TOUCH PERSIST EXPIRE PEXPIRE EXPIREAT "
    b"PEXPIREAT TTL PTTL EXPIRETIME PEXPIRETIME".split()
)

_TOO_LARGE = (
    f"ERR an atomic step writes at most {MAX_TRANSACTION_BYTES >> 20} MiB and returns at most as "
    "much, so nothing was changed: send several batches, or the commands without MULTI "
    "(redis-py: pipeline(transaction=False))"
)
_COMPILED = Status.RETRY, Refusal("the owner is compiling the scripts"), b""
_NOT_STORED = Transacted(
    error=(
        "OOM no tier could store a value, so the keys being changed were deleted: the tiers are "
        "full, failing or too small"
    )
)
_LOST = Transacted(
    error="ERR the disk failed before it had one of the values, so that key is gone; "
    "all other changes were made"
)
_NOT_UNDONE = Status.UNKNOWN_OUTCOME, Refusal("its keys are too large to rule that out"), b""


class Transactions:
    """Runs the Redis transactions (TRANSACT, TRANSACT_READ) on the keys that this node owns."""

    def __init__(
        self,
        settings: NodeSettings,
        store: EntryStore,
        lookup: Lookup,
        verbs: Verbs,
        tiering: Tiering,
        wall: WallClock,
    ) -> None:
        self._store = store
        self._lookup = lookup
        self._verbs = verbs
        self._tiering = tiering
        self._server = ServerState(
            settings.id, lambda: self._ran_at + wall.offset_s, settings=settings
        )
        self._ran_at = 0.0  # the time of the shard's step in which a transaction last ran
        self._work_us = 0  # the work of all transactions in that step

    def count_in(self, counters: Counter[str]) -> None:
        """Set the counters in which scripts' calls of unsupported Redis commands are counted."""
        self._server.counters = counters

    def handle(
        self, request: Request, slots: Sequence[int], origin: Origin, now: float
    ) -> effects.Answer | None:
        args = request.fields
        assert isinstance(args, Transact)
        try:
            words = request.words or unpack_words(request.body)
            commands = _checked_commands(args, slots, words)
        except WireError as error:
            return Status.BAD_REQUEST, Refusal(str(error)), b""
        if origin.kind is Kind.TRANSACT and self._verbs.is_disk_behind(slots[:1]):
            return DISK_BEHIND
        # Charged to the budget, compiling would fail a script only at owners that are new to it.
        if compile_ahead(self._server, (command[1:] for command in commands)) > FREE_COMPILE_US:
            return _COMPILED
        run = partial(self._run, args, commands, slots[0], origin)

        def run_fetched(outcomes: list[Outcome], now: float) -> effects.Answer | None:
            # One read from disk may end the wait of a hundred transactions, all in one step.
            if now == self._ran_at and self._work_us > MAX_WORK_US // 2:
                return NOT_NOW
            if origin.kind is Kind.TRANSACT_READ and not args.stamps:  # as for a GET
                outcomes = [None if outcome is FAILED else outcome for outcome in outcomes]
            entries = dict(zip(args.keys, outcomes, strict=True))
            try:
                return run(lambda key: _at_hand(entries[key]), now)
            except Abandoned:
                return NOT_NOW

        try:
            return run(self._in_memory(slots[0], now), now)
        except Abandoned:
            self._work_us = 0  # or a long transaction would never get its second run
            keys = list(zip(args.keys, slots, strict=True))
            # A retry sends its keys to the replicas, which would take a head for an empty value.
            heads = not (origin.is_in_doubt or any(map(_may_need_values, commands)))
            until = until_of(origin, now)
            return self._lookup.run(Query(keys, run_fetched, origin, until, heads), now)

    def _in_memory(self, slot: int, now: float) -> Find:
        store = self._store
        fetched: Fetched = {}
        most = store.unpacked_bytes + UNPACKED_BYTES
        return lambda key: _at_hand(
            store.find(key, slot, now, fetched, store.unpacked_bytes < most)
        )

    def _run(
        self,
        args: Transact,
        commands: list[list[bytes]],
        slot: int,
        origin: Origin,
        find: Find,
        now: float,
    ) -> effects.Answer | None:
        """Check the watched keys, run the commands on a private view, and commit their changes.

        Raises:
            Abandoned: An entry must be fetched first. Nothing has been changed.
        """
        server = self._server
        if now != self._ran_at:
            self._ran_at = now
            self._work_us = 0
        server.hits = server.misses = 0
        client = ClientState(0, server, protocol=args.protocol)
        keys = frozenset(args.keys)
        view = client.view = View(keys, find, partial(_call, client), now, server.wall)
        try:
            view.spend(KEY_US * len(keys))
            watched = args.keys[: len(args.stamps)]
            stamps = tuple([self._verbs.watches.stamp(key, view.entry(key)) for key in watched])
            body = _answers(client, view, commands) if stamps == args.stamps else None
        except Abandoned as why:
            if not why.args:
                raise
            is_undone = self._undo_first_attempt(args.keys, slot, origin, find)
            return (OK, Transacted(error=str(why)), b"") if is_undone else _NOT_UNDONE
        finally:
            self._work_us += MAX_WORK_US - view.work_left_us
            client.view = None  # they refer to each other
        unchanged = [key for key in args.keys if key not in view.changes]
        if not self._undo_first_attempt(unchanged, slot, origin, find):
            return _NOT_UNDONE
        if body is None:
            return OK, Transacted(is_aborted=True, stamps=() if commands else stamps), b""
        result = Transacted(hits=server.hits, misses=server.misses)
        return self._commit(view, slot, (OK, result, body), origin, now)

    def _undo_first_attempt(
        self, keys: Sequence[bytes], slot: int, origin: Origin, find: Find
    ) -> bool:
        """Overwrite on the replicas whatever an attempt at a previous owner may have written.

        If the request is such a retry, this node's entries for ``keys``, which the retry leaves
        unchanged, are replicated again.

        Returns:
            False if those values are too large to send.

        Raises:
            Abandoned: An entry must be fetched first.
        """
        # 1. The last owner applies an EXEC. Its changes reach another holder, but not this node.
        # 2. The retry comes here, where nothing is watched. It is aborted, and the client is told.
        # 3. This node dies before its backfill has ended, and that holder serves the changes.
        if origin.is_in_doubt:
            entries = {key: find(key) for key in keys}
            if (
                sum([len(entry.value) for entry in entries.values() if entry])
                > MAX_TRANSACTION_BYTES
            ):
                return False
            self._verbs.send_again(entries, slot)
        return True

    def _commit(
        self, view: View, slot: int, answer: effects.Answer, origin: Origin, now: float
    ) -> effects.Answer | None:
        self._tiering.spend(MAX_WORK_US - view.work_left_us)
        read = {key: found for key, found in view.stored.items() if key in view.read_keys}
        self._verbs.note_reads(read, slot, now)
        if origin.kind is Kind.TRANSACT_READ:
            return answer
        absent = [
            key for key, entry in view.stored.items() if not entry and key not in view.changes
        ]
        failures = _NOT_STORED, _LOST
        return self._verbs.commit(view.changes, absent, slot, answer, failures, origin, now)


def _checked_commands(
    args: Transact, slots: Sequence[int], words: Sequence[bytes]
) -> list[list[bytes]]:
    commands = commands_in(args, words)
    if len(set(slots)) != 1 or any(map(is_internal, args.keys)):
        raise WireError("a transaction has keys of one slot, and none of the cache's own")
    if not {command[0] for command in commands}.issubset(DATABASES):
        raise WireError("a transaction names a database that does not exist")
    return commands


def _may_need_values(command: list[bytes]) -> bool:
    """Return whether a command may read stored values, rather than only their metadata.

    Values are fetched only if needed: those of one hash tag may exceed what a request can fetch.
    """
    has_get = any(len(word) == 3 and word.upper() == b"GET" for word in command[4:])
    return has_get or command[1][:16].upper() not in _NEED_NO_VALUES


def _at_hand(result: LookupResult) -> Found | None:
    if result is None or type(result) is Found:
        return result
    raise Abandoned


def _answers(client: ClientState, view: View, commands: list[list[bytes]]) -> bytes:
    """Run a transaction's commands on its private copy of the keys, and pack their replies.

    A failed command gets an error reply, and stops no other. Raises Abandoned if the replies or the
    written values exceed MAX_TRANSACTION_BYTES.
    """
    answers = []
    size_bytes = 0
    for client.prefix, *request in commands:
        try:
            encoded = encode(_answer(client, view, request, is_in_script=False), client.protocol)
        except CommandError as error:
            encoded = encode(error)  # kept in a variable, it would make a cycle with this frame
        answers.append(encoded)
        size_bytes += len(encoded)
        if size_bytes > MAX_TRANSACTION_BYTES:
            raise Abandoned(_TOO_LARGE)
    view.spend(size_bytes // BYTES_PER_US)
    written = [len(entry.value) for entry in view.changes.values() if entry and entry.place == GONE]
    if sum(written) > MAX_TRANSACTION_BYTES:
        raise Abandoned(_TOO_LARGE)
    return pack_words(answers)


def _call(client: ClientState, request: list[bytes]) -> Answer:
    assert client.view is not None
    return _answer(client, client.view, request, is_in_script=True)


def _answer(client: ClientState, view: View, request: list[bytes], is_in_script: bool) -> Answer:
    view.spend(COMMAND_US + WORD_US * len(request))
    command = checked(client, find(request), request)
    has_keys = command.first and "at_once" not in command.flags
    if not (has_keys or command.name in KEYLESS) or (is_in_script and "noscript" in command.flags):
        raise CommandError(
            f"ERR '{command.name}' is not allowed in a script, which may use only its keys"
        )
    if not view.may_write and "write" in command.flags:
        raise CommandError("ERR Write commands are not allowed from read-only scripts.")
    if is_in_script:  # it may catch the error, so an MSET must not be half done by then
        for key in command.keys(request):
            view.check_declared(client.prefix + key)
    outcome = command.run(client, request[1:])
    if not isinstance(outcome, GeneratorType):
        return cast(Answer, outcome)
    try:
        while True:
            if (operation := next(outcome)) is not None:
                view.carry_out(operation)
    except StopIteration as end:
        answer: Answer = end.value
        return answer
    except TierclusterError as error:
        raise redis_error(error, is_repeatable=False) from None
