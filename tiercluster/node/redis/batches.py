"""MULTI, EXEC and WATCH: a batch becomes one transaction for each hash slot.

    queued commands --> fragments: a command, or its share for one key --> by slot --> the owners

So a batch on one key or one hash tag is atomic and isolated. In any other, the commands of each key
stay together and in order, and the transactions run side by side as a pipeline does. Commands
without keys run at this node after them. One that concerns all keys (KEYS, FLUSHDB) ends a *stage*:
the commands after it wait for it.

If the node drops the connection, a batch that has not begun to write is given up. Any other applies
all its writes, but skips its reads and keeps no replies.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import accumulate, repeat
from types import GeneratorType
from typing import TypeVar, cast

from tiercluster.cluster.protocol.messages import MAX_REQUEST_KEYS
from tiercluster.cluster.protocol.routing import slot_of, slots_of
from tiercluster.errors import TierclusterError
from tiercluster.values.limits import MAX_KEY_BYTES, MAX_VALUE_BYTES

from .changes import CROSS_SLOT, LIMITS, Transaction
from .long_work import MAX_ANSWER_BYTES, SLICE_BYTES, SLICE_KEYS, TOO_LARGE
from .resp import (
    OK,
    Answer,
    CommandError,
    Encoded,
    Request,
    Simple,
    encode,
    redis_error,
    size_of,
)
from .state import ClientState, Command, CommandSteps, Steps, Together
from .strings import INT64
from .values import check_keys, integer_in, prefixed

MAX_QUEUED = 250_000  # commands of a batch; one with many keys counts for each
MAX_QUEUED_BYTES = 160 * 2**20
FRAGMENT_BYTES = 300  # the memory that EXEC needs for each of those commands
MAX_UNDER_WAY = 64  # concurrent transactions of one batch
MAX_UNDER_WAY_BYTES = 32 * 2**20  # their total size
STEP = 64  # fragments that are handled before others may have their turn

QUEUED = Simple(b"QUEUED")
ABORTED = "EXECABORT Transaction discarded because of previous errors."
DISCARDED = "EXECABORT Transaction discarded because of: "
_TOO_LARGE = (
    f"{DISCARDED}the commands on one key or hash tag are one atomic step, of at most {LIMITS}. "
    "Send them in several batches, or without MULTI (redis-py: pipeline(transaction=False))"
)
_NOT_WATCHABLE = (
    f"{DISCARDED}WATCH guards only commands on the slot of the watched keys. "
    "Give all keys one hash tag, as in {user1}:a and {user1}:b"
)
_UNGUARDED = f"{DISCARDED}the preceding WATCH failed, so nothing would guard it"

T = TypeVar("T")


# --- before EXEC ----------------------------------------------------------------------------------
# An error that is returned, and not raised, leaves the batch as it is.


def multi(client: ClientState, args: list[bytes]) -> Answer:
    if client.queued is not None:
        return CommandError("ERR MULTI calls can not be nested")
    client.queued = []
    client.queued_bytes = 0
    client.is_batch_aborted = False
    client.queued_count = 0
    return OK


def discard(client: ClientState, args: list[bytes]) -> Answer:
    if client.queued is None:
        raise CommandError("ERR DISCARD without MULTI")
    client.end_batch()
    return OK


def queue(client: ClientState, command: Command, request: Request) -> Answer:
    """Keep a command for EXEC."""
    assert client.queued is not None
    if command.name == "client" and request[1].upper() == b"TRACKING" and not client.is_tracking:
        # It would run after the batch's reads, which would be cached and never invalidated.
        raise CommandError("ERR CLIENT TRACKING inside MULTI is not allowed: send it before")
    size_bytes = client.queued_bytes + size_of(request)
    count = client.queued_count + ((len(request) - 1) // command.step if command.last < 0 else 1)
    if count > MAX_QUEUED or size_bytes > MAX_QUEUED_BYTES:
        raise CommandError(
            f"ERR a batch has at most {MAX_QUEUED} commands or keys, and {MAX_QUEUED_BYTES} bytes"
        )
    client.queued.append((command, request))
    client.queued_bytes = size_bytes
    client.queued_count = count
    return QUEUED


def watch(client: ClientState, args: list[bytes]) -> CommandSteps:
    if client.queued is not None:
        return CommandError("ERR WATCH inside MULTI is not allowed")
    had_failed, client.has_failed_watch = client.has_failed_watch, True  # until it has succeeded
    _check_watchable(client, args)
    keys = dict.fromkeys(prefixed(client.prefix, args), 0)  # no key has this stamp
    outcome = yield from Transaction(keys).run(client)
    if not client.is_closed:  # else nothing would ever release the keys
        client.watched = dict(zip(keys, outcome.stamps, strict=True)) | client.watched
    client.has_failed_watch = had_failed
    return OK


def _check_watchable(client: ClientState, keys: list[bytes]) -> None:
    together = {*client.watched, *prefixed(client.prefix, keys[: MAX_REQUEST_KEYS + 1])}
    if max(len(together), len(keys)) > MAX_REQUEST_KEYS:
        raise CommandError(f"ERR a connection watches at most {MAX_REQUEST_KEYS} keys")
    check_keys(keys)
    if len(set(slots_of([*together]))) > 1:
        raise CommandError(CROSS_SLOT)


def unwatch(client: ClientState, args: list[bytes]) -> Answer:
    client.watched = {}
    client.has_failed_watch = False
    return OK


# --- EXEC -----------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Fragment:
    """A queued command, or the portion of a multi-key command that concerns one key.

    Attributes:
        command: The entry of the command table.
        request: The command's name and arguments.
        prefix: The key prefix of the selected database.
        keys: The encoded keys. Without keys, the fragment runs at this node.
        shares: How many consecutive fragments make up the command; 0 if it is not split.
        answer: The encoded reply, once it is known.
        terms: For an INCRBY that replaces several increments, the original fragments.
    """

    command: Command
    request: Request
    prefix: bytes = b""
    keys: Sequence[bytes] = ()
    shares: int = 0
    answer: bytes = b""
    terms: list[_Fragment] | None = None


@dataclass(slots=True)
class _Stage:
    by_slot: defaultdict[int, list[_Fragment]] = field(default_factory=lambda: defaultdict(list))
    keyless: list[_Fragment] = field(default_factory=list)


_Group = tuple[Transaction, list[_Fragment]]


def exec_(client: ClientState, args: list[bytes]) -> CommandSteps:
    queued = client.queued
    watched = client.watched
    has_failed_watch = client.has_failed_watch
    if queued is None:
        raise CommandError("ERR EXEC without MULTI")
    client.end_batch()
    if client.is_batch_aborted:
        raise CommandError(ABORTED)
    if has_failed_watch:
        raise CommandError(_UNGUARDED)
    client.running_batch = batch = _Batch(client, watched)
    try:
        with client.holding(client.queued_bytes + FRAGMENT_BYTES * client.queued_count):
            return (yield from batch.run(queued))
    finally:
        client.running_batch = None
        client.held_bytes -= batch.answer_bytes + batch.source_bytes


class _Batch:
    """One running EXEC.

    Its replies (``answer_bytes``) and script sources (``source_bytes``) count toward the
    connection's memory.
    """

    def __init__(self, client: ClientState, watched: dict[bytes, int]) -> None:
        self._client = client
        self._watched = watched
        self._fragments: list[_Fragment] = []
        self._stages = [_Stage()]
        self._max_under_way = MAX_UNDER_WAY
        self._sources: dict[int, bytes] = {}  # by id(): the cache may have made one again
        self.answer_bytes = self.source_bytes = 0
        self.has_written = False

    def discard_answers(self) -> None:
        for fragment in self._fragments:
            fragment.answer = b""
        self._client.held_bytes -= self.answer_bytes
        self.answer_bytes = 0

    def run(self, queued: list[tuple[Command, Request]]) -> CommandSteps:
        """Plan and run the queued commands, and return the reply to EXEC.

        Any error that rejects the whole batch is raised before a command is applied.
        """
        yield from self._plan(queued)
        slots = {slot for stage in self._stages for slot in stage.by_slot}
        slots.update(slots_of([*self._watched]))
        if self._watched and (len(slots) > 1 or any(later.by_slot for later in self._stages[1:])):
            raise CommandError(_NOT_WATCHABLE)
        if self._watched:
            self._stages[0].by_slot.setdefault(min(slots), [])
        planned = []
        for stage in self._stages:
            planned.append((yield from self._groups(stage, may_split=len(slots) > 1)))
        for stage, groups in zip(self._stages, planned, strict=True):
            if len(groups) == 1 and (self._watched or len(self._stages) == 1):
                if not (yield from self._transact(*groups[0])):
                    return Encoded((b"*-1\r\n",)) if self._client.protocol == 2 else None
            elif groups:
                rest = iter(groups)
                most = self._max_under_way
                yield Together([self._transact_each(rest) for _ in groups[:most]])
            for fragment in stage.keyless:
                yield from self._run_here(fragment)
        answer = yield from self._answer(len(queued))
        while planned:
            self._stages.pop().by_slot.clear()
            yield from _emptied(planned.pop(), 1)
            yield None
        yield from _emptied(self._fragments, STEP)
        yield from _emptied(queued, STEP)
        return answer

    # --- planning ---------------------------------------------------------------------------------

    def _plan(self, queued: list[tuple[Command, Request]]) -> Steps[None]:
        selecting = replace(self._client)  # the connection itself must not change before it is run
        for command, request in queued:
            if command.name == "select":
                with suppress(CommandError):
                    command.run(selecting, request[1:])
            shipped = request
            if command.for_owner is not None:
                yield None  # to compile a script takes milliseconds, also if it fails
                tried = yield from _tried(command.for_owner(selecting, request))
                if isinstance(tried, bytes):
                    self._fragments.append(_Fragment(command, request, answer=tried))
                    continue
                shipped = tried
                if len(shipped[1]) > len(request[1]):
                    self._keep_source(shipped[1])
            for fragment in _fragments_of(command, shipped, selecting.prefix):
                if not fragment.keys:  # it runs here, as the command that the client has sent
                    fragment.request = request
                self._add(fragment)
                if not len(self._fragments) % STEP:
                    yield None

    def _keep_source(self, source: bytes) -> None:
        """Count the source of an EVALSHA's script toward the connection's memory.

        The batch keeps the source alive, even if the script cache evicts it meanwhile.
        """
        if id(source) not in self._sources:
            self._sources[id(source)] = source
            self.source_bytes += len(source)
            self._client.held_bytes += len(source)
        if self._client.queued_bytes + self.source_bytes > MAX_QUEUED_BYTES:
            raise CommandError(
                f"{DISCARDED}a batch has at most {MAX_QUEUED_BYTES} bytes, with the scripts that "
                "it names. Send the commands in several batches"
            )

    def _add(self, fragment: _Fragment) -> None:
        self._fragments.append(fragment)
        stage = self._stages[-1]
        flags = fragment.command.flags
        if fragment.keys:
            stage.by_slot[slot_of(fragment.keys[0])].append(fragment)
            return
        stage.keyless.append(fragment)
        if not fragment.command.first and ("readonly" in flags or "write" in flags):
            self._stages.append(_Stage())

    def _groups(self, stage: _Stage, may_split: bool) -> Steps[list[_Group]]:
        """Group queued commands into one transaction for each hash slot.

        Each transaction is returned with its commands. With ``may_split``, a slot whose commands
        exceed the limits of a transaction gets one transaction for each key.
        """
        groups = []
        yield None
        for fragments in stage.by_slot.values():
            transaction = yield from self._transaction_of(fragments)
            if transaction is None:
                fragments = yield from _added_up(fragments)
                transaction = yield from self._transaction_of(fragments)
            if transaction is not None:
                groups.append((transaction, fragments))
                continue
            by_key = defaultdict[bytes, list[_Fragment]](list)
            for fragment in fragments:
                if not may_split or len(fragment.keys) > 1:
                    raise CommandError(_TOO_LARGE)
                by_key[fragment.keys[0]].append(fragment)
                yield None
            for key_fragments in by_key.values():
                if (transaction := (yield from self._transaction_of(key_fragments))) is None:
                    raise CommandError(_TOO_LARGE)
                groups.append((transaction, key_fragments))
        return groups

    def _transaction_of(self, fragments: list[_Fragment]) -> Steps[Transaction | None]:
        transaction = Transaction(self._watched)
        for at in range(0, len(fragments), STEP):
            for fragment in fragments[at : at + STEP]:
                transaction.add(
                    fragment.prefix,
                    fragment.request,
                    fragment.keys,
                    "write" in fragment.command.flags,
                )
            if transaction.is_too_large:
                return None
            yield None
        # It may be far larger than what was queued: an EVALSHA has become its script's source.
        fitting = MAX_UNDER_WAY_BYTES // max(transaction.size_bytes, 1)
        self._max_under_way = min(self._max_under_way, fitting)
        return transaction

    # --- running ----------------------------------------------------------------------------------

    def _begin(self, may_write: bool) -> bool:
        """Return whether this EXEC should run its next command or transaction.

        ``may_write`` says whether that step may write. If so, and it runs, ``has_written`` is set.

        After the connection has closed, only the remaining writes of a partly applied batch run.
        """
        if self._client.is_closed:
            return may_write and self.has_written
        self.has_written |= may_write
        return True

    def _transact(self, transaction: Transaction, fragments: list[_Fragment]) -> Steps[bool]:
        """Run one transaction and keep its replies. Return False if a watched key has changed."""
        if not self._begin(transaction.is_write):
            return True
        outcome = yield from transaction.run(self._client)
        for fragment, answer in zip(fragments, outcome.answers, strict=False):
            if fragment.terms:
                yield from self._keep_each(
                    fragment.terms, _answers_of_terms(fragment, fragment.terms, answer)
                )
            else:
                self._keep(fragment, answer)
        return not outcome.is_aborted

    def _transact_each(self, groups: Iterator[_Group]) -> CommandSteps:
        """Run transactions in turn. The error of a failed one is the reply to all its commands."""
        for transaction, fragments in groups:
            if isinstance(
                failure := (yield from _tried(self._transact(transaction, fragments))), bytes
            ):
                for fragment in fragments:
                    failed = fragment.terms or [fragment]
                    yield from self._keep_each(failed, repeat(failure, len(failed)))
        return None

    def _run_here(self, fragment: _Fragment) -> Steps[None]:
        def steps() -> Steps[bytes]:
            outcome = fragment.command.run(self._client, fragment.request[1:])
            answer = (yield from outcome) if isinstance(outcome, GeneratorType) else outcome
            return encode(cast(Answer, answer), self._client.protocol)

        yield None
        if self._begin("readonly" not in fragment.command.flags):
            self._keep(fragment, (yield from _tried(steps())))

    def _keep_each(self, fragments: list[_Fragment], answers: Iterator[bytes]) -> Steps[None]:
        for count, (fragment, answer) in enumerate(zip(fragments, answers, strict=True), 1):
            self._keep(fragment, answer)
            if not count % STEP:
                yield None

    def _keep(self, fragment: _Fragment, answer: bytes) -> None:
        if self._client.is_closed:
            return
        if self.answer_bytes + len(answer) > MAX_ANSWER_BYTES:
            fragment.answer = _NO_ROOM
            return
        fragment.answer = answer
        self.answer_bytes += len(answer)
        self._client.held_bytes += len(answer)

    def _answer(self, count: int) -> CommandSteps:
        pieces = [b"*%d\r\n" % count]
        at = 0
        while at < len(self._fragments):
            some: list[bytes] = []
            while at < len(self._fragments) and len(some) < SLICE_KEYS:
                fragment = self._fragments[at]
                if fragment.shares:
                    some += yield from _merged(self._fragments[at : at + fragment.shares])
                else:
                    some.append(fragment.answer)
                at += fragment.shares or 1
            for start in range(0, len(some), SLICE_KEYS):
                few = some[start : start + SLICE_KEYS]
                pieces += [b"".join(few)] if sum(map(len, few)) <= SLICE_BYTES else few
                yield None
        return Encoded(pieces)


_NO_ROOM = encode(CommandError(TOO_LARGE))


def _emptied(items: list[T], step: int) -> Steps[None]:
    """Empty a list gradually, because freeing 100,000 commands at once would stall the shard."""
    while items:
        del items[-step:]
        yield None


def _tried(steps: Steps[T]) -> Steps[T | bytes]:
    """Run one command generator of an EXEC, and return its result or its error encoded as RESP.

    Other commands have been applied, so the error is never of a kind that makes a client resend the
    batch.
    """
    try:
        return (yield from steps)
    except CommandError as error:
        return encode(error)
    except TierclusterError as error:
        return encode(redis_error(error, is_repeatable=False))


# --- many increments of one key -------------------------------------------------------------------
# Counting in a pipeline is how ordinary programs come to have thousands of commands on one key.

_SIGNS = {"incr": 1, "incrby": 1, "decr": -1, "decrby": -1}


def _added_up(fragments: list[_Fragment]) -> Steps[list[_Fragment]]:
    """Coalesce consecutive increments of each key into one INCRBY, to shrink a transaction.

    Increments are merged only if no other command on that key lies between them, and if they have
    the same sign. So if their sum does not overflow, none of them would.
    """
    fewer: list[_Fragment] = []
    sums: dict[bytes, _Fragment] = {}  # those that may take another term, by key
    for fragment in fragments:
        yield None
        if (delta := _delta_of(fragment)) is None:
            for key in fragment.keys:
                sums.pop(key, None)
            fewer.append(fragment)
            continue
        last = sums.get(fragment.keys[0])
        total = int(last.request[2]) if last else 0
        if last and last.terms and total * delta >= 0 and total + delta in INT64:
            last.request[2] = b"%d" % (total + delta)
            last.terms.append(fragment)
        else:
            request = [b"INCRBY", fragment.request[1], b"%d" % delta]
            sums[fragment.keys[0]] = _Fragment(
                fragment.command, request, fragment.prefix, fragment.keys, terms=[fragment]
            )
            fewer.append(sums[fragment.keys[0]])
    return fewer


def _delta_of(fragment: _Fragment) -> int | None:
    """Return the signed amount of a valid INCR, DECR, INCRBY or DECRBY; otherwise None."""
    sign = _SIGNS.get(fragment.command.name, 0)
    amount = integer_in(fragment.request[2]) if sign and len(fragment.request) > 2 else 1
    return sign * amount if sign and amount is not None and sign * amount in INT64 else None


def _answers_of_terms(
    added_up: _Fragment, terms: list[_Fragment], answer: bytes
) -> Iterator[bytes]:
    """Derive the reply to each original increment from the reply to the coalesced INCRBY.

    If the INCRBY has failed, each increment gets its error.
    """
    if not answer.startswith(b":"):
        return repeat(answer, len(terms))
    before = int(answer[1:]) - int(added_up.request[2])
    totals = accumulate(_delta_of(fragment) or 0 for fragment in terms)
    return (encode(before + total) for total in totals)


# --- commands with many keys ----------------------------------------------------------------------


def _fragments_of(command: Command, request: Request, prefix: bytes) -> Iterator[_Fragment]:
    """Split a queued command like MGET into one command for each key; yield any other whole.

    An invalid command becomes a fragment without keys. It then runs at this node, which produces
    its error.
    """
    keys = command.keys(request)
    step = command.step
    sizes = set(map(len, keys))
    if not keys or not 0 < min(sizes) <= max(sizes) <= MAX_KEY_BYTES:
        yield _Fragment(command, request)
    elif len(keys) == 1:
        yield _Fragment(command, request, prefix, (prefix + keys[0],))
    elif command.name not in _MERGES:
        encoded_keys = prefixed(prefix, keys[: MAX_REQUEST_KEYS + 1])
        is_one_slot = len(set(slots_of(encoded_keys))) == 1
        yield _Fragment(command, request, prefix, encoded_keys if is_one_slot else ())
    elif (len(request) - 1) % step or (step > 1 and max(map(len, request[2::2])) > MAX_VALUE_BYTES):
        yield _Fragment(command, request)
    else:
        for at in range(1, len(request), step):
            share = [request[0], *request[at : at + step]]
            yield _Fragment(command, share, prefix, (prefix + request[at],), len(keys))


def _merged(fragments: list[_Fragment]) -> Steps[list[bytes]]:
    """Combine the per-key replies of a split command; return the first error if there is one."""
    answers: list[bytes] = []
    for at in range(0, len(fragments), SLICE_KEYS):
        answers += [fragment.answer for fragment in fragments[at : at + SLICE_KEYS]]
        if errors := [answer for answer in answers[at:] if answer.startswith(b"-")]:
            return errors[:1]
        yield None
    return _MERGES[fragments[0].command.name](answers)


def _counted(answers: list[bytes]) -> list[bytes]:
    return [encode(answers.count(encode(1)))]


def _listed(answers: list[bytes]) -> list[bytes]:
    return [b"*%d\r\n" % len(answers), *[answer.removeprefix(b"*1\r\n") for answer in answers]]


_MERGES: dict[str, Callable[[list[bytes]], list[bytes]]] = {
    "mget": _listed,
    "mset": lambda answers: answers[:1],
    **dict.fromkeys(("del", "unlink", "exists", "touch"), _counted),
}
