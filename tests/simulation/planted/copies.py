"""Bugs of replication to plant, one for each of its invariants (`bugs` says how)."""

from __future__ import annotations

from typing import Any

from tests.simulation.checkers.copies import OLDER
from tests.simulation.checkers.invariants import GAPS_ARE_KNOWN
from tests.simulation.checkers.misses import COMPLETE, LOST
from tests.simulation.worlds.plan import numbered_keys
from tiercluster.node.control.replica_health import ReplicaHealth
from tiercluster.node.peers.replication.backfill import Backfill
from tiercluster.node.peers.replication.receiver import _OLD_MAP, ReplicationReceiver, _Source
from tiercluster.node.peers.replication.replica_state import ReplicaState
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.entries.verbs import Verbs
from tiercluster.tiermap import ReplicaOutOfSync, machine

from .planting import COUNTED, EXPIRED, LASTING, WELL, Bug, only, set_to, wrapped

OWNERS_GO = ("crash", "kill", "pause", "isolate")
CUTS = ("cut", "one_way", "flap", "isolate", "kill")


def _in_any_order(original: Any) -> Any:
    """Accept any message as the next in order."""

    def replicate(self: ReplicationReceiver, request: Any, *rest: Any) -> Any:
        asked = request.fields
        source = self._sources.get(asked.node)
        if source is None or source.epoch != asked.epoch:
            self._sources[asked.node] = _Source(asked.incarnation, asked.epoch, asked.seq - 1)
        elif asked.seq > source.applied:
            source.applied = asked.seq - 1
        return original(self, request, *rest)

    return replicate


def _only_says_backfilled(
    self: Backfill, node: str, slots: tuple[int, ...], loss_number: int
) -> None:
    self.sender.send_backfill_done(node, slots, loss_number)


def _from_anybody(original: Any) -> Any:
    def refusal(self: ReplicationReceiver, asked: Any, version: int, mine: str) -> str:
        why: str = original(self, asked, version, mine)
        return "" if why == _OLD_MAP else why

    return refusal


def _same_epoch(original: Any) -> Any:
    def begin(self: ReplicaState, slot: int, event: Any) -> None:
        original(self, slot, event)
        self.min_epochs[slot] = 0

    return begin


def _holds_on(original: Any) -> Any:
    """Keep a slot's entries visible on a node that no longer replicates the slot."""

    def compare(self: ReplicaState, before: Any, *more: Any) -> None:
        min_epochs = list(self.min_epochs)
        original(self, before, *more)
        for slot, kept_by in enumerate(self.holders_by_slot):
            if self._node in before[slot] and kept_by and self._node not in kept_by:
                self.min_epochs[slot] = min_epochs[slot]

    return compare


def _knows_of_no_gap(original: Any) -> Any:
    return lambda self, before, may_have_missed_writes, old: original(
        self, before, may_have_missed_writes=False, old=old
    )


def _drops_what_is_there(original: Any) -> Any:
    def remove(self: Verbs, key: bytes, slot: int, *rest: Any) -> None:
        if not rest or rest[0]:  # all but a delete that found nothing
            original(self, key, slot, *rest)

    return remove


def _never_marked_out_of_sync(original: Any) -> Any:
    def proposals(self: ReplicaHealth, *args: Any) -> Any:
        return [d for d in original(self, *args) if not isinstance(d.command, ReplicaOutOfSync)]

    return proposals


NO_WAIT = set_to(ReplicationSender, "must_wait", lambda self, origin: False)


def _skipping_maps(plant: Any, seed: int) -> Bug:
    """Describe a bug that shows when members fall behind the map and catch up by a snapshot."""
    return Bug(
        plant,
        seed,
        only(OLDER),
        ("crash", "kill"),
        ("n3",),
        every_s=0.6,
        lags=0.6,
        snapshots=1.0,
        mute=(GAPS_ARE_KNOWN,),
    )


COPY_BUGS: dict[str, Bug] = {
    "answers that do not wait": Bug(NO_WAIT, 0, only(OLDER), OWNERS_GO),
    "copies taken out of order": Bug(
        wrapped(ReplicationReceiver, "replicate", _in_any_order), 5, only(OLDER), CUTS
    ),
    "copies taken from who owns no more": Bug(
        wrapped(ReplicationReceiver, "_refusal", _from_anybody),
        80,
        only(OLDER),
        ("crash", "kill", "past"),
        every_s=1.0,
        replicas=3,
        spikes=0.2,
    ),
    "epochs that do not rise": _skipping_maps(
        wrapped(ReplicaState, "_reset_copy", _same_epoch), 29
    ),
    "a node that is out of sync keeps its copies": Bug(
        wrapped(ReplicaState, "_update_local_copies", _holds_on),
        0,
        only(OLDER),
        ("cut",),
        every_s=1.5,
    ),
    "an absent key is not dropped": Bug(
        wrapped(Verbs, "_remove", _drops_what_is_there),
        0,
        only(OLDER),
        ("depose",),
        every_s=2.0,
        counts=0.0,
        changes={"keys": numbered_keys(40), "call_every_s": 0.015},  # so that owners evict some
    ),
    "a clear is not copied": Bug(
        set_to(ReplicationSender, "clear", lambda self, *args: None),
        0,
        only(OLDER),
        ("depose",),
        every_s=2.0,
        changes=LASTING,
    ),
    "the idempotency key is not replicated": Bug(
        set_to(ReplicationReceiver, "_remember_write", lambda self, *args: None),
        2,
        only(COUNTED),
        ("lopsided",),
        every_s=2.0,
        replicas=3,
        counts=1.0,
        changes=LASTING,
    ),
    "a new owner does not send its uncommitted suffix": Bug(
        set_to(ReplicationSender, "send_uncommitted", lambda self: None),
        4,
        only(OLDER),
        ("lopsided",),
        every_s=2.0,
        replicas=3,
    ),
    "maps passed over are no gap": _skipping_maps(
        wrapped(ReplicaState, "_update_local_copies", _knows_of_no_gap), 15
    ),
    "no map says that it displaces": Bug(
        set_to(machine.dispatch, "_may_take_slot_from_holder", lambda before, after: False),
        0,
        only(GAPS_ARE_KNOWN),
        ("crash", "kill"),
    ),
    "a write that moved is said to be done": Bug(
        set_to(ReplicationSender, "_fail_answers_for_moved_keys", lambda self, is_same_ring: None),
        6,
        only(OLDER),
        ("crash", "kill"),
        every_s=1.0,
        spikes=0.1,
    ),
    "a touch is not copied": Bug(
        set_to(ReplicationSender, "touch", lambda self, *args: None),
        0,
        only(EXPIRED),
        ("kill", "crash"),
        every_s=2.0,
        touches=True,
        mute=(COMPLETE,),
        changes=LASTING,
    ),
    "a backfill is reported done, and nothing sent": Bug(
        set_to(Backfill, "begin", _only_says_backfilled),
        1,
        only(LOST),
        is_roomy=True,
        mute=(COMPLETE,),
    ),
    "a node always reports itself fully synced": Bug(
        set_to(ReplicaState, "is_fully_synced", property(lambda self: True)),
        0,
        only(LOST),
        is_roomy=True,
        late=1,
    ),
    "keys move before their new owners have them": Bug(
        set_to(machine.replication, "_old_ring", lambda before, after, members: ()),
        33,
        only(LOST),
        is_roomy=True,
        late=1,
        mute=(COMPLETE,),
    ),
    "nobody is ever marked out of sync": Bug(
        wrapped(ReplicaHealth, "proposals", _never_marked_out_of_sync),
        5,
        only(WELL),
        ("depose",),
        every_s=2.0,
        ends_partitioned=True,
    ),
}
