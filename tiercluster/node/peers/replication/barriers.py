"""Delays an owner's answers to clients, with barriers, until a replica has caught up.

A barrier lasts until the replica has received a log of changed keys, or has committed a change to
its ledger, the database in which each persistent entry is a row.

A response about a key waits in two cases. A replica may not have received the log of changed keys
that lists this key (`peering`). Or a replica's ledger may still have the key's value from before a
change (`lag`), which a crash would bring back (invariant I8). This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress

from tiercluster.cluster.protocol.messages import LedgerLag
from tiercluster.cluster.protocol.routing import slots_of
from tiercluster.node.common.effects import Origin
from tiercluster.node.store.entries.change_log import ChangeLog
from tiercluster.operations.selectors import selects

from .lag import is_change
from .stream import Clear, HeldAnswer, HeldAnswers, Message, Stream


@dataclass(slots=True, eq=False)
class ReplicaBarrier:
    """Delays the responses to clients about certain keys until one replica has caught up.

    Attributes:
        stream: The stream to that replica.
        seq: The message that the replica must confirm.
        position: The other replicas must remember the changes after this position meanwhile.
        required_commit: The number of the disk commit that the replica must complete; 0 for none.
        slots: The slots whose logs are in the messages up to ``seq``.
        keys: The keys whose changes await the commit.
        clear: The prefix delete that awaits the commit, if any.
        held: The answers that wait.
    """

    stream: Stream
    seq: int
    position: int
    required_commit: int = 0
    slots: frozenset[int] = frozenset()
    keys: frozenset[bytes] = frozenset()
    clear: Clear | None = None
    held: list[HeldAnswer] = field(default_factory=list)


class Barriers:
    """Delays an owner's answers while a replica lacks a change log or a commit to its disk.

    Attributes:
        active: The active barriers. The list is mostly empty, so requests test that first.
    """

    def __init__(self, answers: HeldAnswers, change_log: ChangeLog) -> None:
        self._answers = answers
        self._change_log = change_log
        self.active: list[ReplicaBarrier] = []

    def await_logs(self, stream: Stream, slots: frozenset[int], position: int) -> None:
        """Delay responses about logged keys until the replica has confirmed receiving the logs.

        The change logs of ``slots`` must have just been queued in the stream.
        """
        self._add_barrier(ReplicaBarrier(stream, stream.seq, position, slots=slots))

    def await_commit(self, stream: Stream, message: Message, lag: LedgerLag) -> None:
        """Delay answers about a message's keys until the replica has committed them to its disk.

        The replica has applied the message in memory, but its disk may still have older values of
        the keys. A crash would bring those back, so no client may see the new values yet.
        """
        # Only a key with an older value on the replica's disk has to wait. The replica reports that
        # with a flag for each change, but only for message `lag.seq`. Without flags, all keys wait.
        older_value_flags = lag.has_row
        has_flags = message.seq == lag.seq and len(message.ops) == len(older_value_flags)
        if has_flags:
            ops = list(compress(message.ops, older_value_flags))
        else:
            ops = message.ops

        barrier = ReplicaBarrier(
            stream=stream,
            seq=message.seq,
            position=message.position,
            required_commit=lag.required_commit,
            keys=frozenset(op.key for op in ops if is_change(op.kind, op.flags)),
            clear=message.clear,
        )
        self._add_barrier(barrier)

    def _add_barrier(self, barrier: ReplicaBarrier) -> None:
        """Activate a barrier, which also applies to the answers that are already waiting."""
        barrier.held = self._answers.hold_also(
            lambda origin: self._must_delay(barrier, origin.keys)
        )
        self.active.append(barrier)

    def _must_delay(self, barrier: ReplicaBarrier, keys: Sequence[bytes]) -> bool:
        """Return whether an answer about these keys has to wait for this barrier.

        A barrier stands for something that a replica does not safely have yet:

        - ``keys``: writes to single keys.
        - ``clear``: a prefix delete.
        - ``slots``: the logs of the keys that have changed in these slots while a node was away.
        """
        if not keys:
            return True  # An answer without keys, such as a listing, may concern any key.
        if not barrier.keys.isdisjoint(keys):
            return True
        if barrier.clear:  # a prefix delete
            return any(selects(barrier.clear.selector, key) for key in keys)
        if not barrier.slots:
            return False

        # The replica has not received the logs of these slots, so delay the keys that they list.
        return any(
            slot in barrier.slots and self._change_log.may_have_changed(key, slot)
            for key, slot in zip(keys, slots_of(keys), strict=True)
        )

    def count(self, stream: Stream) -> int:
        """Return how many barriers are waiting for the replica of this stream."""
        return len([barrier for barrier in self.active if barrier.stream is stream])

    def lift(self, stream: Stream, applied: float, durable: float) -> None:
        """Release the answers that were waiting for a replica to get this far.

        Each barrier waits until the replica has applied a certain message, and has completed a
        certain commit to its disk.

        Args:
            stream: The stream to the replica.
            applied: The number of the last message that the replica has applied.
            durable: The number of the last commit of its ledger.
        """
        barriers = self.active
        self.active = []
        for barrier in barriers:
            has_caught_up = barrier.seq <= applied and barrier.required_commit <= durable
            if barrier.stream is stream and has_caught_up:
                self._answers.count_confirmation(barrier.held)
            else:
                self.active.append(barrier)

    def wait_lists_for(self, origin: Origin) -> list[list[HeldAnswer]]:
        """Return the wait lists of all barriers that must delay the response to this request."""
        return [barrier.held for barrier in self.active if self._must_delay(barrier, origin.keys)]
