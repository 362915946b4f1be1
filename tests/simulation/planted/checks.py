"""Bugs for the checkers that others would pre-empt: each names the invariant that must find it."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from tests.simulation.checkers.copies import AGREE, KEPT, OLDER
from tests.simulation.worlds.claimers import NOT_UNDONE
from tiercluster.cluster.protocol.messages import Kind, Values
from tiercluster.node.common.messages import UseMap
from tiercluster.node.control.actions import ProposeFrame, TellShard
from tiercluster.node.control.coordinator import Coordinator
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.shard.core import ShardCore
from tiercluster.node.shard.requests import ADMITTED, RequestGate
from tiercluster.node.store.entries import verbs
from tiercluster.node.store.entries.entry_store import EPOCH_NOT_KEPT, EntryStore
from tiercluster.node.store.entries.verbs import PartialAnswer, Verbs
from tiercluster.tiermap import apply, decode_command

from .copies import NO_WAIT, OWNERS_GO
from .planting import COPIES, GROW, LASTING, STALE, Bug, all_of, only, wrapped


def _no_min_epochs(original: Any) -> Any:
    """Leave old entries visible. The store still knows which slots it keeps."""

    def set_min_epochs(self: EntryStore, min_epochs: Any, epoch: int) -> None:
        original(self, [0] * len(min_epochs), epoch)
        if not self.is_frozen_for_shutdown:
            self.kept_slots = [
                slot for slot, min_epoch in enumerate(min_epochs) if min_epoch != EPOCH_NOT_KEPT
            ]

    return set_min_epochs


def _same_versions(original: Any) -> Any:
    return lambda self, ring_version, *rest: original(self, 0, *rest)


NO_MIN_EPOCHS = wrapped(EntryStore, "set_min_epochs", _no_min_epochs)
SAME_VERSIONS = all_of(NO_MIN_EPOCHS, wrapped(EntryStore, "set_slots", _same_versions))


def _taken_for_decided(original: Any) -> Any:
    """Make a node apply its proposals to its own map at once."""

    def propose(self: Coordinator, *args: Any) -> None:
        original(self, *args)
        frames = [action.frame for action in self._actions if isinstance(action, ProposeFrame)]
        for frame in frames:
            foreseen = apply(self._state, decode_command(frame))
            self._actions.append(TellShard(UseMap(foreseen)))

    return propose


def _also_if_absent(original: Any) -> Any:
    """Store a result although an invalidation has removed its claim."""
    return lambda args, at, old: bool(args.attached_keys and not old) or original(args, at, old)


def _hasty(original: Any) -> Any:
    """Answer a read of one key without waiting for a replica."""

    def must_wait(self: ReplicationSender, origin: Any) -> Any:
        return not (origin.kind is Kind.GET and len(origin.keys) == 1) and original(self, origin)

    return must_wait


def _open_to_one_key(original: Any) -> Any:
    def check(self: RequestGate, request: Any, slots: Any, now: float) -> Any:
        return ADMITTED if len(slots) == 1 else original(self, request, slots, now)

    return check


def _one_version_a_turn(stack: ExitStack) -> None:
    """Give all writes in one turn of the shard the same version."""
    given: set[EntryStore] = set()

    def made(original: Any) -> Any:
        def next_versions(self: EntryStore, count: int) -> Any:
            versions = [self.version] * count if self in given else original(self, count)
            given.add(self)
            return versions

        return next_versions

    def ends(original: Any) -> Any:
        def tick(self: ShardCore, now: float) -> None:
            original(self, now)
            shard: Any = self.engine
            given.discard(shard.store)

        return tick

    all_of(wrapped(EntryStore, "next_versions", made), wrapped(ShardCore, "_tick", ends))(stack)


def _cut_short(original: Any) -> Any:
    """Drop the last byte of a read that is answered at once."""

    def get(self: Verbs, asked: Any, *args: Any) -> Any:
        answered = original(self, asked, *args)
        if answered is None or asked.meta or answered[1].sizes[-1] < 1:
            return answered
        status, values, body = answered
        sizes = (*values.sizes[:-1], values.sizes[-1] - 1)
        return status, Values(sizes, values.flags), body[:-1]

    return get


def _in_another_order(original: Any) -> Any:
    """Reverse the values of a batch."""

    def answer(self: PartialAnswer, *args: Any) -> Any:
        self.sizes.reverse()
        self.values.reverse()
        return original(self, *args)

    return answer


def _without_flags(original: Any) -> Any:
    def put_all(self: ReplicationSender, batch: Any, name: bytes) -> None:
        original(self, batch._replace(flags=bytes(len(batch.keys))), name)

    return put_all


CHECK_BUGS: dict[str, Bug] = {
    "what a node proposes is decided for it": Bug(
        wrapped(Coordinator, "_propose", _taken_for_decided), 0, only("one version, one map")
    ),
    "one version for all of a turn": Bug(
        _one_version_a_turn, 5, only("one version, two values"), ("pause",), every_s=0.6
    ),
    "a value cut short": Bug(wrapped(Verbs, "get", _cut_short), 1, only("a value nobody wrote")),
    "no gate for requests of one key": Bug(
        wrapped(RequestGate, "check", _open_to_one_key),
        2,
        only(GROW),
        ("cut", "one_way", "kill", "flap"),
        every_s=0.5,
        spikes=0.1,
    ),
    "a read of one key waits for no replica": Bug(
        wrapped(ReplicationSender, "must_wait", _hasty),
        56,
        only(STALE),
        ("isolate",),
        every_s=1.0,
        spikes=0.0,
        clients=10,
        mute=COPIES,
    ),
    "a result needs no claim": Bug(
        wrapped(verbs, "_is_allowed", _also_if_absent),
        1,
        only(NOT_UNDONE),
        changes={"has_claims": True},
    ),
    "a batch in another order": Bug(
        wrapped(PartialAnswer, "answer", _in_another_order), 6, only("another key's value")
    ),
    "flags are not copied": Bug(
        wrapped(ReplicationSender, "put_all", _without_flags),
        0,
        only(AGREE),
        ("pause_client",),
        every_s=3.0,
    ),
    "answers that do not wait, by what is kept": Bug(
        NO_WAIT, 0, only(KEPT), OWNERS_GO, mute=(OLDER,)
    ),
    "answers that do not wait, by what is read": Bug(
        NO_WAIT,
        52,
        only(STALE),
        ("cut", "one_way", "kill", "flap"),
        every_s=0.5,
        spikes=0.1,
        mute=COPIES,
    ),
    "no minimum epochs, by what is read": Bug(
        NO_MIN_EPOCHS,
        10,
        only(STALE),
        ("pause",),
        ("n2",),
        1.0,
        replicas=1,
        mute=COPIES,
        changes=LASTING,
    ),
    "versions start anew, by what is written": Bug(SAME_VERSIONS, 3, only(GROW), mute=COPIES),
}
