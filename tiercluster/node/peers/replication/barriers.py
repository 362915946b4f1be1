"""Extra conditions that delay an owner's responses, beyond the replication of the write itself.

A response about a key waits in two cases. A replica may not have received the log of changed keys
that lists this key (`peering`). Or a replica that persists values in place of the owner's disk may
not have committed the key's change (`lag`). This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass, field
from functools import partial

from tiercluster.cluster.protocol.routing import slots_of
from tiercluster.node.common.effects import Origin
from tiercluster.node.store.entries.change_log import ChangeLog

from .lag import Lagging
from .stream import HeldAnswer, HeldAnswers, Message, Stream


@dataclass(slots=True, eq=False)
class Barrier:
    """Delays the responses to clients about certain keys until one replica has caught up.

    Attributes:
        stream: The stream to that replica.
        names: Returns whether an answer about the given keys must wait. Answers to requests
            without keys always wait.
        seq: The message that the replica must confirm.
        position: The other replicas must remember the changes after this position meanwhile.
        due: The number of the disk commit that the replica must complete; 0 for none.
        slots: The slots whose logs are in the messages up to ``seq``.
        held: The answers that wait.
    """

    stream: Stream
    names: Callable[[Sequence[bytes]], bool]
    seq: int
    position: int
    due: int = 0
    slots: frozenset[int] = frozenset()
    held: list[HeldAnswer] = field(default_factory=list)

    def holds(self, origin: Origin) -> bool:
        return not origin.keys or self.names(origin.keys)


class Barriers:
    """Delays an owner's answers while a replica lacks a change log or a commit to its disk.

    Attributes:
        raised: The active barriers. The list is empty in a healthy cluster, so requests test that
            first.
    """

    def __init__(self, answers: HeldAnswers, change_log: ChangeLog) -> None:
        self._answers = answers
        self._change_log = change_log
        self.raised: list[Barrier] = []

    def await_logs(self, stream: Stream, slots: frozenset[int], position: int) -> None:
        """Delay responses about logged keys until the replica has confirmed receiving the logs.

        A slot's change log lists the keys that changed while one of its nodes was away. The logs of
        ``slots`` must have just been queued in the stream.
        """
        names = partial(self._is_logged, slots)
        self._raise(Barrier(stream, names, stream.seq, position, slots=slots))

    def await_commit(self, stream: Stream, message: Message, lagging: Lagging) -> None:
        """Delay answers about a message's keys until the replica has committed it to disk."""
        self._raise(Barrier(stream, lagging.names, message.seq, message.position, due=lagging.due))

    def _is_logged(self, slots: Container[int], keys: Sequence[bytes]) -> bool:
        placed = zip(keys, slots_of(keys), strict=True)
        return any(slot in slots and self._change_log.may_name(key, slot) for key, slot in placed)

    def _raise(self, barrier: Barrier) -> None:
        barrier.held = self._answers.hold_also(barrier.holds)
        self.raised.append(barrier)

    def lift(self, stream: Stream, applied: float, durable: float) -> None:
        """Remove the barriers that a replica has passed, and stop delaying their answers.

        Args:
            stream: The stream to the replica.
            applied: The number of the last message that the replica has applied.
            durable: The number of the last commit of its ledger.
        """
        barriers = self.raised
        self.raised = []
        for barrier in barriers:
            if barrier.stream is stream and barrier.seq <= applied and barrier.due <= durable:
                self._answers.count_confirmation(barrier.held)
            else:
                self.raised.append(barrier)

    def holding(self, origin: Origin) -> list[list[HeldAnswer]]:
        """Return the wait lists of all barriers that must delay the response to this request."""
        return [barrier.held for barrier in self.raised if barrier.holds(origin)]
