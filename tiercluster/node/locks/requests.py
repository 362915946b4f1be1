"""Requests about locks, from clients and other nodes (`lock_table`).

ADD takes a lock and CAS extends it. REPLACE renews locks, or releases those whose TTL is 0. The
value of each key is a CLAIM; an ADD may do without one, and then nobody can renew its lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields

import cbor2

from tiercluster.cluster.keys import LOCKS_MARK
from tiercluster.cluster.routing.ring import slots_of
from tiercluster.cluster.wire import (
    CLAIM,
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
from tiercluster.node.map_view import MapView
from tiercluster.node.peers.requests import PeerRequests

from .handover import Held
from .lock_table import LockTable

_ACK = Status.OK, Ack(), b""
_MALFORMED = Status.BAD_REQUEST, Refusal("not a way to take, extend or renew a lock"), b""
_MIXED = Status.BAD_REQUEST, Refusal("locks and other keys in one request"), b""
_ASKING = Status.RETRY, Refusal("asking the other members for the locks they granted"), b""
_FULL = Status.SHED, Refusal("this node holds too many locks"), b""


def is_lock(key: bytes) -> bool:
    """Whether this wire key belongs to a lock, of `lock` or of `get_or_set`. The mark must be
    in its namespace: the rest is a client's to choose."""
    return key.startswith(LOCKS_MARK, 1) and key[0] >= len(LOCKS_MARK)


def is_about_locks(asked: Store | Delete | Peek) -> bool:
    """Decided by the first key: no client asks for locks and data in one request."""
    return len(asked.keys) > 0 and is_lock(asked.keys[0])


class LockRequests:
    """Answers requests about locks; ``node`` is this node's id."""

    def __init__(self, node: str, view: MapView, directory: Directory, peers: PeerRequests) -> None:
        self._peers = peers
        self.table = LockTable(node, view, directory.next_version, self._ask)

    # --- requests of clients --------------------------------------------------------------------

    def handle(
        self, asked: Store | Delete | Peek, slots: Sequence[int], body: bytes, now: float
    ) -> Answered:
        """``slots``: those of the request's keys, if the caller has already computed them."""
        if not all(map(is_lock, asked.keys)):
            return _MIXED
        if isinstance(asked, Store) and not _is_well_formed(asked):
            return _MALFORMED
        slots = slots or slots_of(asked.keys)
        if not all(self.table.prepare(slot, now) for slot in slots):
            return _ASKING
        match asked:
            case Store(mode=Mode.REPLACE):
                return self._renew(asked, slots, body, now)
            case Store():
                return self._grant(asked, slots[0], body, now)
            case Delete():
                return self._delete(asked, slots, now)
            case Peek():
                return self._peek(asked, slots, now)

    def _grant(self, asked: Store, slot: int, body: bytes, now: float) -> Answered:
        key, ttl = asked.keys[0], asked.ttls[0] or 0.0
        if asked.mode == Mode.CAS:
            version: int | None = self.table.extend(key, slot, asked.versions[0], ttl, now)
        else:
            version = self.table.add(key, slot, CLAIM.unpack(body)[0] if body else 0, ttl, now)
        return _FULL if version is None else (Status.OK, Stored((version,)), b"")

    def _renew(self, asked: Store, slots: Sequence[int], body: bytes, now: float) -> Answered:
        rows = zip(asked.keys, slots, asked.ttls, CLAIM.iter_unpack(body), strict=True)
        return Status.OK, Stored(tuple([self._renew_one(*row, now) for row in rows])), b""

    def _renew_one(
        self, key: bytes, slot: int, ttl: float | None, claim: tuple[int, int, bool], now: float
    ) -> int:
        holder, version, may_put_back = claim
        if ttl is None or ttl <= 0:
            return self.table.release(key, slot, lambda held: held.holder == holder, now)
        return self.table.renew(key, slot, Held(version, holder, now + ttl), may_put_back, now)

    def _delete(self, asked: Delete, slots: Sequence[int], now: float) -> Answered:
        def is_it(held: Held) -> bool:
            return asked.version in (None, held.version)

        pairs = zip(asked.keys, slots, strict=True)
        found = tuple([self.table.release(key, slot, is_it, now) != 0 for key, slot in pairs])
        return Status.OK, Flags(found), b""

    def _peek(self, asked: Peek, slots: Sequence[int], now: float) -> Answered:
        seen = [self.table.look(*pair, now) for pair in zip(asked.keys, slots, strict=True)]
        versions, left = zip(*seen, strict=True)
        return Status.OK, Peeked(versions, left, bytes(len(versions))), b""

    # --- other nodes, and other processes of this one -------------------------------------------

    def _ask(self, node: str, slot: int, now: float) -> None:
        def finish(reply: Reply | None, now: float) -> None:
            if reply is not None and isinstance(reply.fields, Locks):
                self.table.hear(reply.fields, now)

        self._peers.ask(node, Kind.LOCKS_ASK, LocksAsked(slot), b"", finish, now)

    def answer(self, asked: LocksAsked, now: float) -> Answered:
        return Status.OK, self.table.report(now, asked.slot), b""

    def hear(self, said: Locks, now: float) -> Answered:
        self.table.hear(said, now)
        return _ACK

    def saved(self, now: float, wall_offset_s: float) -> bytes:
        """What the next process must know. ``wall_offset_s``: the wall clock minus ``now``."""
        said, at = self.table.for_successor(now)
        return cbor2.dumps([at + wall_offset_s, *(getattr(said, f.name) for f in fields(said))])

    def restore(self, saved: bytes, now: float, wall_offset_s: float) -> None:
        wall, *said = cbor2.loads(saved)
        self.table.succeed(Locks(*said), wall - wall_offset_s, now)


def _is_well_formed(asked: Store) -> bool:
    if asked.mode == Mode.REPLACE:
        return len(asked.ttls) == len(asked.keys) and set(asked.sizes) == {CLAIM.size}
    is_one = asked.sizes in ((0,), (CLAIM.size,))
    return asked.mode != Mode.SET and is_one and (asked.ttls[0] or 0.0) > 0
