"""A replica on a dict, and a sender that writes to it at once."""

from __future__ import annotations

from dataclasses import dataclass, field

from tiercluster.cluster.routing.ring import slot_of
from tiercluster.cluster.wire import MISS, Get, Reply, Status, Values
from tiercluster.node.effects import ToPeer
from tiercluster.node.replication.sender import ReplicationSender
from tiercluster.node.write_names import NO_NAME

ME, OTHER = "n1", "n2"


@dataclass
class FakePeer:
    """A replica of everything: version, flags, expiry and value by key."""

    rows: dict[bytes, tuple[int, int, float, bytes]] = field(default_factory=dict)
    is_dead: bool = False

    def do(self, effect: ToPeer, now: float) -> Reply | None:
        asked = effect.fields
        if self.is_dead or not isinstance(asked, Get):
            return None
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
        return Reply(effect.kind, effect.token, 1, 0, Status.OK, values, body)


class Replicas(ReplicationSender):
    """Replicates to a FakePeer at once, which has confirmed everything."""

    peer: FakePeer | None = None

    @property
    def is_on(self) -> bool:
        return self.peer is not None

    def replica_of(self, slot: int) -> str:
        return OTHER if self.peer is not None else ""

    def put(self, slot: int, key: bytes, version: int, flags: int, expires: float, value: bytes,
            name: bytes = NO_NAME) -> None:  # fmt: skip
        assert self.peer is not None
        self.peer.rows[key] = version, flags, expires, value

    def drop(self, slot: int, key: bytes, was_there: bool = False, name: bytes = NO_NAME) -> None:
        assert self.peer is not None
        self.peer.rows.pop(key, None)

    def touch(self, slot: int, key: bytes, version: int, expires: float) -> None:
        assert self.peer is not None
        row = self.peer.rows.get(key)
        if row is not None and row[0] == version:
            self.peer.rows[key] = *row[:2], expires, row[3]

    def clear(self, prefix: bytes, buckets: tuple[int, ...]) -> None:
        if self.peer is None:
            return
        for name in [
            k for k in self.peer.rows if k.startswith(prefix) and slot_of(k) >> 2 in buckets
        ]:
            del self.peer.rows[name]
