"""One application cannot take all of anything, and what it holds ends with its credential."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import count, takewhile
from typing import Any

import pytest

from tests.harness.memory_parts import PIECE
from tests.harness.small_parts import small_parts
from tests.unit.node.core_world import ALONE, CoreWorld
from tests.unit.node.shard_world import ShardUnderTest, key, settings
from tiercluster.cluster.large.tickets import read_ticket
from tiercluster.cluster.protocol.messages import (
    KINDS,
    TRUSTED,
    DeletePrefix,
    Evicts,
    Fields,
    Incr,
    Kind,
    MovePart,
    PartState,
    Reply,
    Request,
    Role,
    Status,
    Subscribe,
    Via,
)
from tiercluster.node.access.admitted import Admitted
from tiercluster.node.access.check import Credential, bind
from tiercluster.node.access.rights import Rights
from tiercluster.node.access.shares import may_take
from tiercluster.node.common.cold_messages import MAX_TRANSFERS, ColdCutChannels
from tiercluster.node.common.messages import UseCredentials
from tiercluster.node.settings import MiB
from tiercluster.node.shard import core, retries
from tiercluster.node.shard.events import Requested
from tiercluster.node.shard.retries import RequestDedup
from tiercluster.node.shard.subscribers import Subscribers
from tiercluster.node.store.entries import clears
from tiercluster.node.store.parts.part_table import disk_bytes_of
from tiercluster.node.store.parts.service import ChannelOffer
from tiercluster.operations.parts import Part

GUEST = Credential("guest", Role.CLIENT, public_key=b"guest's")
TEAM = Credential("team", Role.CLIENT, public_key=b"team's")
OPERATOR = Credential("(operator)", Role.ADMIN, public_key=b"operator's")
NEW_KEY = replace(GUEST, public_key=b"new")
YEAR_S = 365 * 86_400.0


def reload(*after: Credential, before: tuple[Credential, ...] = (GUEST, TEAM)) -> Admitted:
    return Admitted(*({entry.public_key: entry for entry in some} for some in (after, before)))


REVOCATIONS = {
    "deleted": reload(TEAM),
    "made anew": reload(TEAM, NEW_KEY),
    "without the right": reload(TEAM, replace(GUEST, rights=Rights(("other",)))),
}
ROTATION = reload(TEAM, NEW_KEY, before=(TEAM, GUEST, NEW_KEY))
revocations = pytest.mark.parametrize("admitted", REVOCATIONS.values(), ids=REVOCATIONS)


# --- the rule -------------------------------------------------------------------------------------


def test_each_application_leaves_some_for_the_next_and_the_limit_holds() -> None:
    held = Counter[int]()
    for application in 1, 2, 3, 4, TRUSTED:
        while may_take(held, application, 1000):
            held[application] += 1
    assert held == {1: 889, 2: 98, 3: 11, 4: 1, TRUSTED: 1}


def test_without_credentials_the_whole_limit_can_be_used() -> None:
    assert [may_take({TRUSTED: held}, TRUSTED, 1000) for held in (999, 1000)] == [True, False]


# --- transfers and reserved room ------------------------------------------------------------------


class Disk(ShardUnderTest):
    def __init__(self) -> None:
        super().__init__(settings(cold=MiB), is_alone=True)
        self.hold_peers, self.table = True, self.shard.store.parts
        self.join()
        self.shard.parts.use_offer(ChannelOffer(7000, b"secret"))

    def move(self, who: Credential, fields: MovePart, body: bytes = b"") -> Any:
        self.sender = bind(who, Request(Kind.MOVE_PART, 0, 0, 0, b"", False, fields)).sender
        return self.ask(fields, body)

    def reserve(self, who: Credential, part: Part) -> PartState:
        """Like a client, it asks again while the node looks for values that have ended."""
        fields = MovePart(part.pack(), 0, 0, Via.RELAY, True, Evicts.ALWAYS)
        while (state := self.move(who, fields).state) == PartState.BUSY:
            self.now += 0.1
        return PartState(state)

    def upload(self, who: Credential, part: Part) -> None:
        fields = MovePart(part.pack(), 0, PIECE, Via.RELAY, True, Evicts.ALWAYS)
        assert self.move(who, fields, bytes(PIECE)).state == PartState.STORED

    def fill(self, who: Credential, parts: Iterator[Part]) -> list[Part]:
        return list(takewhile(lambda part: self.reserve(who, part) is PartState.READY, parts))

    def open_channel(self, who: Credential, part: Part) -> bool:
        """It stays open."""
        self.hold_cold = True
        if ticket := self.move(who, MovePart(part.pack(), 0, PIECE, Via.CHANNEL)).ticket:
            self.shard.parts.connected(read_ticket(ticket).number, 5, self.now)
            self.run()
        return bool(ticket)

    def cut_by(self, admitted: Admitted) -> list[int]:
        """The places, in order of opening, of the channels that the cold process is to cut."""
        request_ids = [command.request_id for command in self.cold_waiting]  # type: ignore[union-attr]
        self.shard.parts.keep_only(admitted, self.now)
        self.run()
        cuts = [command for command in self.cold_waiting if isinstance(command, ColdCutChannels)]
        return [request_ids.index(request_id) for cut in cuts for request_id in cut.transfers]


def part_of(value: int, number: int = 0) -> Part:
    return Part(value.to_bytes(16), number, number * PIECE, PIECE, key(value))


@pytest.fixture
def disk() -> Iterator[Disk]:
    with small_parts(PIECE):
        yield Disk()


def test_a_reader_leaves_transfers_for_others(disk: Disk) -> None:
    disk.upload(TEAM, part := part_of(1))
    assert sum(disk.open_channel(GUEST, part) for _ in range(MAX_TRANSFERS)) == 57
    assert sum(disk.open_channel(TEAM, part) for _ in range(MAX_TRANSFERS)) == 6


def test_unused_tickets_count_against_the_share(disk: Disk) -> None:
    disk.upload(TEAM, part := part_of(1))
    for _ in range(MAX_TRANSFERS):
        disk.move(GUEST, MovePart(part.pack(), 0, PIECE, Via.CHANNEL))
    assert disk.open_channel(TEAM, part)


@pytest.mark.parametrize("admitted", [*REVOCATIONS.values(), ROTATION], ids=[*REVOCATIONS, "old"])
def test_a_revoked_key_loses_its_channels(disk: Disk, admitted: Admitted) -> None:
    disk.upload(TEAM, part := part_of(1))
    assert all(disk.open_channel(who, part) for who in (TEAM, GUEST, OPERATOR, TEAM))
    assert disk.cut_by(admitted) == [1, 2]


def test_a_rotation_cuts_no_channel_of_the_new_key(disk: Disk) -> None:
    disk.upload(TEAM, part := part_of(1))
    assert disk.open_channel(NEW_KEY, part)
    assert disk.cut_by(ROTATION) == []


@pytest.mark.parametrize("shape", ["many values", "one value"])
def test_the_uploads_of_the_largest_writer_give_way(disk: Disk, shape: str) -> None:
    disk.fill(GUEST, map(part_of if shape == "many values" else partial(part_of, 1), count(1)))
    room = disk.shard.store.budget.capacity // disk_bytes_of(part_of(0))
    assert len(disk.fill(TEAM, (part_of(0, number) for number in range(room // 3)))) == room // 3


def test_a_writer_that_has_reserved_its_share_evicts_nothing_of_others(disk: Disk) -> None:
    disk.upload(TEAM, part := part_of(0))
    disk.table.note_finished(disk.table.values[part.id])
    assert disk.fill(GUEST, map(part_of, count(1)))
    assert part in disk.table.held_parts


def test_an_application_that_is_alone_can_reserve_the_whole_disk(disk: Disk) -> None:
    assert disk.fill(GUEST, map(part_of, count(1))) == Disk().fill(OPERATOR, map(part_of, count(1)))


@revocations
def test_revocation_ends_unfinished_uploads(disk: Disk, admitted: Admitted) -> None:
    stored, reserved, of_team = part_of(1), part_of(1, 1), part_of(2)
    disk.upload(GUEST, stored)
    assert disk.reserve(GUEST, reserved) is disk.reserve(TEAM, of_team) is PartState.READY
    disk.shard.parts.keep_only(ROTATION, disk.now)
    assert len(disk.table.held_parts) == 3
    disk.shard.parts.keep_only(admitted, disk.now)
    assert list(disk.table.held_parts) == [stored, of_team]  # a manifest may name the first by now
    assert [value.id for value in disk.table.unfinished_uploads] == [of_team.id]


# --- subscriptions, and other tables --------------------------------------------------------------


class Node(CoreWorld):
    def __init__(self) -> None:
        super().__init__(ALONE, peers=())
        self._rids = count(1)

    def send(self, who: Credential, fields: Fields, client: int = 0, **head: Any) -> Reply:
        kind = next(kind for kind, spec in KINDS.items() if spec.request is type(fields))
        rid, connection = next(self._rids), b"%s %d" % (who.public_key, client)
        request = Request(kind, rid, self.map.version, 0, b"%08d" % client, False, fields)
        self.step(Requested(connection, bind(who, replace(request, **head))))
        return self.replies[connection, rid]

    def pushed_to(self) -> Counter[bytes]:
        """By public key, the connections that are told of a new map."""
        self.replies.clear()
        self.use(replace(self.map, version=self.map.version + 1))
        pushes = [to for (to, _), reply in self.replies.items() if reply.kind is Kind.MAP_PUSH]
        return Counter([connection.split()[0] for connection in pushes])


def test_subscriptions_to_the_map_are_shared_and_revoked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core, "Subscribers", partial(Subscribers, limit=18))
    node = Node()
    for client in range(18):
        node.send(GUEST, Subscribe(0), client)
    node.send(TEAM, Subscribe(0))
    assert node.pushed_to() == {GUEST.public_key: 16, TEAM.public_key: 1}
    node.step(UseCredentials(reload(TEAM)))
    assert node.pushed_to() == {TEAM.public_key: 1}


def test_prefix_deletes_leave_room_for_those_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clears, "MAX_TOMBSTONES", 18)
    node = Node()
    statuses = [node.send(GUEST, DeletePrefix(key(number), 0)).status for number in range(18)]
    assert statuses.count(Status.OK) == 16
    assert node.send(TEAM, DeletePrefix(key("team"), 0)).status is Status.OK


def test_forgotten_writes_with_distant_deadlines_spoil_only_their_own_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(retries, "RequestDedup", partial(RequestDedup, limit=1))
    node, incr = Node(), Incr(key("k"), 1, 0, None)
    for _ in range(2):
        node.send(GUEST, incr, deadline_ms=int(YEAR_S * 1000))
    retried = [node.send(who, incr, retry=True, deadline_ms=105_000) for who in (GUEST, TEAM)]
    assert [reply.status for reply in retried] == [Status.UNKNOWN_OUTCOME, Status.OK]
