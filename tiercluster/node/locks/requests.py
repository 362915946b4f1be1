"""Requests about locks, from clients and other nodes (`lock_table`)."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from tiercluster.cluster.routing.ring import slots_of
from tiercluster.cluster.wire import (
    CLEAR_EVER,
    MAX_TTL_S,
    Ack,
    Delete,
    Flags,
    Kind,
    Locks,
    LocksAsked,
    Mode,
    Peek,
    Peeked,
    Refusal,
    Reply,
    Status,
    Store,
    Stored,
)
from tiercluster.node.effects import Answered
from tiercluster.node.entries.directory import Directory
from tiercluster.node.ownership.slots import SlotOwnership
from tiercluster.node.peers.requests import PeerRequests
from tiercluster.tiermap import TierMap

from .handover import Told
from .lock_table import LockTable, No, is_lock

_ACK = Status.OK, Ack(), b""
_ONE_AT_A_TIME = Status.BAD_REQUEST, Refusal("add or extend one lock at a time, with a TTL"), b""
_MIXED = Status.BAD_REQUEST, Refusal("locks and other keys in one request"), b""
_ASKING = Status.RETRY, Refusal("asking the last owner for the locks it granted"), b""
_FULL = Status.SHED, Refusal("this node holds too many locks"), b""


def is_about_locks(asked: Store | Delete | Peek) -> bool:
    """Decided by the first key: no client asks for locks and data in one request."""
    return len(asked.keys) > 0 and is_lock(asked.keys[0])


class LockRequests:
    """Answers requests about locks; ``node`` is this node's id."""

    def __init__(self, node: str, directory: Directory, peers: PeerRequests) -> None:
        self._node = node
        self._peers = peers
        self._incarnation = ""
        self.table = LockTable(node, directory.next_version, self._ask)

    # --- requests of clients --------------------------------------------------------------------

    def handle(self, asked: Store | Delete | Peek, slots: Sequence[int], now: float) -> Answered:
        """``slots``: those of the request's keys, if the caller has already computed them."""
        if not all(map(is_lock, asked.keys)):
            return _MIXED
        match asked:
            case Store():
                return self.store(asked, (slots or slots_of(asked.keys))[0], now)
            case Delete():
                return self.delete(asked, now)
            case Peek():
                return self.peek(asked, now)

    def store(self, asked: Store, slot: int, now: float) -> Answered:
        ttl = asked.ttls[0]
        if len(asked.keys) != 1 or ttl is None or ttl <= 0:
            return _ONE_AT_A_TIME
        key = asked.keys[0]
        match asked.mode:
            case Mode.ADD:
                granted = self.table.add(key, slot, ttl, now)
            case Mode.CAS:
                granted = self.table.extend(key, slot, asked.versions[0], ttl, now)
            case _:
                return _ONE_AT_A_TIME
        match granted:
            case No.ASKING:
                return _ASKING
            case No.FULL:
                return _FULL
            case _:
                return Status.OK, Stored((granted,)), b""

    def delete(self, asked: Delete, now: float) -> Answered:
        found = tuple(self.table.release(key, asked.version, now) for key in asked.keys)
        return Status.OK, Flags(found), b""

    def peek(self, asked: Peek, now: float) -> Answered:
        versions, left = zip(*(self.table.look(key, now) for key in asked.keys), strict=True)
        return Status.OK, Peeked(tuple(versions), tuple(left), bytes(len(versions))), b""

    # --- other nodes ----------------------------------------------------------------------------

    def _ask(self, node: str, slot: int, ring_version: int, now: float) -> None:
        def finish(reply: Reply | None, now: float) -> None:
            fields = reply.fields if reply is not None and reply.status is Status.OK else None
            told = _told(fields) if isinstance(fields, Locks) else None
            self.table.told(slot, ring_version, told, now)

        fields = LocksAsked(slot, ring_version)
        self._peers.ask(node, Kind.LOCKS_ASK, fields, b"", finish, now)

    def answer(self, asked: LocksAsked, now: float) -> Answered:
        """Answer the next owner of a slot."""
        told = self.table.answer(asked.slot, asked.ring_version, now)
        return Status.OK, self._locks(told), b""

    def farewell(self, now: float, is_last: bool) -> Locks:
        """The message to all members when this node has lost slots, or stops (``is_last``): all
        locks that it has granted."""
        return self._locks(self.table.farewell(now, is_last))

    def hear(self, said: Locks, now: float) -> Answered:
        """Take another node's farewell."""
        told = _told(said)
        if told is not None:
            self.table.hear_farewell(said.node, said.incarnation, told, now)
        return _ACK

    def _locks(self, told: Told | None) -> Locks:
        if told is None:
            return Locks(self._node, self._incarnation, False)
        clear_ms = tuple([CLEAR_EVER if s == inf else max(0, int(s * 1000)) for s in told.clear_s])
        keys = tuple(key for key, _, _ in told.locks)
        versions = tuple(version for _, version, _ in told.locks)
        # Rounded up: the next owner must not treat a held lock as expired.
        left_ms = tuple(int(left_s * 1000) + 1 for _, _, left_s in told.locks)
        return Locks(
            self._node, self._incarnation, True, clear_ms, keys, versions, left_ms, told.lost
        )

    # --- the map --------------------------------------------------------------------------------

    def use_map(self, tier_map: TierMap, ownership: SlotOwnership) -> bool:
        """Apply a map; True if our locks should be sent to the other members."""
        self._incarnation = ownership.incarnation
        return self.table.use_map(tier_map, ownership.slots, ownership.gained)


def _told(said: Locks) -> Told | None:
    """The locks in a message; None if the sender does not know them, or the message is
    malformed."""
    is_whole = len(said.keys) == len(said.versions) == len(said.left_ms)
    if not said.known or not is_whole:
        return None
    clear_s = tuple([inf if ms >= CLEAR_EVER else ms / 1000 for ms in said.clear_ms])
    locks = zip(said.keys, said.versions, said.left_ms, strict=True)
    found = tuple((key, v, min(left / 1000, MAX_TTL_S)) for key, v, left in locks if is_lock(key))
    return Told(clear_s, found, said.lost)
