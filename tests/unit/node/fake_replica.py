"""A replica on a dict, and a sender that writes to it at once."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from tiercluster.cluster.protocol.messages import (
    MISS,
    ReplicaGet,
    ReplicaKeys,
    ReplicaPage,
    Reply,
    Status,
    Values,
)
from tiercluster.cluster.protocol.routing import slot_of
from tiercluster.node.common.effects import ToPeer
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.changes import NO_IDEMPOTENCY_KEY, Batch
from tiercluster.node.store.tables.key_hashes import KEY_HASH_BITS, KeyHashes

ME, OTHER = "n1", "n2"
PAGE = 50  # keys


@dataclass
class FakePeer:
    """A replica of everything: version, flags, expiry and value by key."""

    rows: dict[bytes, tuple[int, int, float, bytes]] = field(default_factory=dict)
    is_dead: bool = False

    def do(self, effect: ToPeer, now: float) -> Reply | None:
        asked = effect.fields
        if self.is_dead or not isinstance(asked, ReplicaGet | ReplicaKeys):
            return None
        if isinstance(asked, ReplicaKeys):
            return Reply(effect.kind, effect.request_id, 1, 0, Status.OK, self._page(asked, now))
        rows = [self.rows.get(k) for k in asked.keys]
        found = [row if row and row[2] > now else None for row in rows]
        values = Values(
            tuple(len(row[3]) if row else MISS for row in found),
            bytes(row[1] if row else 0 for row in found),
            tuple(row[0] if row else 0 for row in found),
            tuple(row[2] - now if row and row[2] < float("inf") else None for row in found),
            bytes(len(found)),
        )
        body = b"".join(row[3] for row in found if row)
        return Reply(effect.kind, effect.request_id, 1, 0, Status.OK, values, body)

    def _page(self, asked: ReplicaKeys, now: float) -> ReplicaPage:
        first, slots = asked.slot << KEY_HASH_BITS | asked.key_hash, set(asked.slots)
        alive = [k for k, row in self.rows.items() if k.startswith(asked.prefix) and row[2] > now]
        position_of = KeyHashes().position_of
        left = [k for k in alive if slot_of(k) in slots and position_of(k) >= first]
        left.sort(key=position_of)
        after = divmod(position_of(left[PAGE]), 1 << KEY_HASH_BITS) if left[PAGE:] else (-1, 0)
        return ReplicaPage(tuple(left[:PAGE]), (), *after)


class Replicas(ReplicationSender):
    """Replicates to a FakePeer at once, which has confirmed everything."""

    peer: FakePeer | None = None

    @property
    def has_replicas(self) -> bool:
        return self.peer is not None

    def replicas_of(self, slot: int) -> Sequence[str]:
        return (OTHER,) if self.peer is not None else ()

    def can_keep(self, slot: int, needs_disk: bool) -> bool:
        return self.peer is not None

    def _change(self, key: bytes) -> None:
        self._answers.queued((key,))
        self._answers.confirmed((key,))

    def put_all(self, batch: Batch, name: bytes) -> None:
        for row in zip(*batch, strict=True):
            self.put(*row)

    def put(
        self,
        slot: int,
        key: bytes,
        version: int,
        flags: int,
        expires: float,
        value: bytes,
        name: bytes = NO_IDEMPOTENCY_KEY,
    ) -> None:
        assert self.peer is not None
        self._change(key)
        self.peer.rows[key] = version, flags, expires, value

    def drop(
        self, slot: int, key: bytes, was_there: bool = False, name: bytes = NO_IDEMPOTENCY_KEY
    ) -> None:
        assert self.peer is not None
        self._change(key)
        self.peer.rows.pop(key, None)

    def touch(self, slot: int, key: bytes, version: int, expires: float) -> None:
        assert self.peer is not None
        self._change(key)
        row = self.peer.rows.get(key)
        if row is not None and row[0] == version:
            self.peer.rows[key] = *row[:2], expires, row[3]

    def clear(self, prefix: bytes, slots: Sequence[int], version: int) -> None:
        self._invalidate_watches(prefix)
        if self.peer is not None:
            self.peer.rows = {
                k: row for k, row in self.peer.rows.items() if not k.startswith(prefix)
            }
