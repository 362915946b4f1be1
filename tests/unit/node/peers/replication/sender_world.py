"""The replication streams of n1, whose peers are played by the test."""

from __future__ import annotations

from typing import Any

from tests.unit.node.maps import map_of
from tests.unit.node.shard_world import key
from tiercluster.cluster.protocol.messages import QUERY_SEQ, Ack, Confirmed, Kind, Replicate, Status
from tiercluster.cluster.protocol.routing import SLOTS, holders, slot_of
from tiercluster.node.common.effects import Answer, Origin, Outbox, Release, ToPeer
from tiercluster.node.peers.replication.sender import ReplicationSender
from tiercluster.node.store.entries.change_log import ChangeLog
from tiercluster.node.store.ledger.ledger_table import LedgerTable
from tiercluster.node.store.tables.key_hashes import KeyHashes
from tiercluster.node.store.tiers.cold import DiskBudget
from tiercluster.node.store.tiers.entry import NEVER
from tiercluster.tiermap import Member, TierMap

N1, N2, N3 = (Member(f"n{i}", "a:1", incarnation=f"i{i}") for i in (1, 2, 3))
DONE: Answer = (Status.OK, Ack(), b"")


ALL = map_of(1, N1, N2, N3)


def new_sender(node: str, outbox: Outbox) -> ReplicationSender:
    hashes = KeyHashes()
    return ReplicationSender(node, outbox, LedgerTable(DiskBudget(0), hashes), ChangeLog(hashes))


class SenderUnderTest:
    """The streams of n1."""

    def __init__(self, tier_map: TierMap = ALL) -> None:
        self.now = 100.0
        self.outbox = Outbox()
        self.streams = new_sender("n1", self.outbox)
        self.use(tier_map)

    def use(self, tier_map: TierMap) -> None:
        self.map = tier_map
        me = tier_map.member("n1")
        assert me is not None
        table = holders(tier_map) if me.serves else [()] * SLOTS
        self.table = table
        self.streams.use_map(tier_map, me.incarnation, table, self.now)

    def key_to(self, *kept_by: str, number: int = 0) -> bytes:
        """A key that n1 owns and these nodes replicate."""
        names = (key(f"k{i}") for i in range(100_000))
        found = [
            k
            for k in (next(names) for _ in range(2000))
            if self.table[slot_of(k)] == ("n1", *kept_by)
        ]
        return found[number]

    def put(self, name: bytes, value: bytes = b"v") -> None:
        self.streams.put(slot_of(name), name, 1, 0, NEVER, value)

    def _take(self, kind: type) -> list[Any]:
        waiting = self.outbox.copy()
        self.outbox[:] = [effect for effect in waiting if type(effect) is not kind]
        return [effect for effect in waiting if type(effect) is kind]

    def sent(self) -> list[tuple[str, Replicate]]:
        found = []
        for effect in self._take(ToPeer):
            assert effect.kind is Kind.REPLICATE
            assert isinstance(effect.fields, Replicate)
            found.append((effect.node, effect.fields))
        return found

    def flush(self) -> list[tuple[str, Replicate]]:
        self.streams.flush(self.now)
        return self.sent()

    def tick(self, seconds: float) -> list[tuple[str, Replicate]]:
        self.now += seconds
        self.streams.tick(self.now)
        return self.flush()

    def confirm(
        self, message: tuple[str, Replicate], applied: int | None = None, why: str = ""
    ) -> None:
        node, sent = message
        applied = sent.seq if applied is None else applied
        reply = Confirmed(sent.to, sent.epoch, applied, why, is_of_query=sent.seq == QUERY_SEQ)
        self.streams.confirmed(node, reply, self.now)

    def resend(self, seconds: float) -> list[tuple[str, Replicate]]:
        """What is sent again once the peers have said, after so long, that nothing has arrived."""
        for query in self.tick(seconds):
            assert query[1].seq == QUERY_SEQ
            self.confirm(query, 0)
        return self.flush()

    def hold(self, *keys: bytes, rid: int = 1, client: bytes | None = b"client-1") -> None:
        self.streams.hold(Origin(b"me", rid, Kind.STORE, 0.0, client, keys), DONE)

    def must_wait(self, *keys: bytes) -> bool:
        busy = self.streams.is_busy
        return busy and self.streams.must_wait(Origin(b"me", 1, Kind.GET, 0.0, None, keys))

    def released(self) -> list[tuple[int, bool]]:
        return [(r.origin.rid, r.is_good) for r in self._take(Release)]
