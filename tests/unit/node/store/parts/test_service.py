"""One shard's answers to requests about parts, whatever its disk does and whoever asks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random

import pytest

from tests.harness.memory_parts import PIECE
from tests.harness.small_parts import PART_PIECES, RELAYED_PIECES, small_parts
from tests.unit.node.shard_world import ShardUnderTest, counter, key, settings
from tiercluster.cluster.large.tickets import read_ticket
from tiercluster.cluster.protocol.messages import (
    DropValues,
    Evicts,
    FindParts,
    MovePart,
    PartState,
    Status,
    Via,
)
from tiercluster.node.common.cold_messages import MAX_TRANSFERS, ColdDied, ColdMovePart
from tiercluster.node.common.failures import FailureKind
from tiercluster.node.common.tier_index import COLD
from tiercluster.node.settings import MiB
from tiercluster.node.store.parts.files import ABANDONED_S, DIRECTORY_TIMEOUT_S, LISTING_INTERVAL_S
from tiercluster.node.store.parts.part_table import disk_bytes_of
from tiercluster.node.store.parts.replicator import WRITER_HEAD_START_S
from tiercluster.node.store.parts.service import TICKET_LIFETIME_S, ChannelOffer
from tiercluster.operations.parts import MAX_BYTES, Part
from tiercluster.tiermap import AdminState, Tier
from tiercluster.values.limits import MAX_COST_S

PARTS = [Part(bytes((number,)) * 16, 0, 0, 2 * PIECE, key(number)) for number in range(4)]
ABSENT, ARRIVING, STORED, ENDED = PARTS
DATA = Random(0).randbytes(PIECE)
OFFER = ChannelOffer(7000, b"secret")


class Shard(ShardUnderTest):
    """It has each of PARTS in the state of that name. No other member answers."""

    def __init__(self, **more: object) -> None:
        super().__init__(settings(cold=MiB, **more), is_alone=True)
        self.hold_peers, self.table = True, self.shard.store.parts
        self.join()
        self.shard.parts.use_offer(OFFER)
        for part, start in ((ARRIVING, 0), (STORED, 0), (STORED, PIECE)):
            self.ask(*write(part, start))
        self.ask(DropValues((ENDED.id,)))

    def state(self, part: Part) -> PartState:
        return PartState(self.ask(FindParts((part.pack(),))).states[0])

    def ticket(self) -> bytes:
        return read_ticket(self.ask(read(STORED, Via.CHANNEL)).ticket).number

    def connect(self, number: bytes) -> bool:
        """Whether the cold process is given the connection."""
        self.cold.log.clear()
        self.shard.parts.connected(number, 5, self.now)
        self.run()
        return any(
            isinstance(command, ColdMovePart) and command.descriptor == 5
            for command in self.cold.log
        )


def read(part: Part, via: Via = Via.RELAY) -> MovePart:
    return MovePart(part.pack(), 0, PIECE, via)


def write(part: Part, start: int = 0, via: Via = Via.RELAY) -> tuple[MovePart, bytes]:
    fields = MovePart(part.pack(), start, start + PIECE, via, True, Evicts.ALWAYS)
    return fields, DATA if via is Via.RELAY else b""


@pytest.fixture(autouse=True)
def small() -> Iterator[None]:
    with small_parts(PIECE):
        yield


# --- each request, in each state of the disk ------------------------------------------------------


def failing(kind: FailureKind) -> Callable[[Shard], None]:
    return lambda shard: setattr(shard.cold, "failing", kind)


# The answers about each of PARTS: to a search, to a read, and to a write.
AS_IS, OUT = "ABSENT ARRIVING STORED ENDED", "ABSENT OUT OUT ENDED"
READ, UNREAD = "ABSENT ARRIVING READY ENDED", "ABSENT ARRIVING FAILED ENDED"
WRITTEN, UNWRITTEN = "READY READY STORED ENDED", "FAILED FAILED STORED ENDED"
CLOSING, CLOSED = "NO_DISK READY STORED ENDED", "NO_DISK NO_DISK NO_DISK ENDED"
EMPTY, BUSY = "ABSENT ABSENT ABSENT ENDED", "BUSY BUSY BUSY BUSY"
DISKS: dict[str, tuple[Callable[[Shard], object], str, str, str]] = {
    "well": (lambda shard: None, AS_IS, READ, WRITTEN),
    "failing": (failing(FailureKind.IO_ERROR), AS_IS, UNREAD, UNWRITTEN),
    "gone": (failing(FailureKind.GONE), AS_IS, UNREAD, UNWRITTEN),
    "full": (failing(FailureKind.NO_SPACE), AS_IS, READ, UNWRITTEN),
    "read-only": (failing(FailureKind.READ_ONLY), AS_IS, READ, UNWRITTEN),
    "corrupt": (failing(FailureKind.CORRUPT), AS_IS, UNREAD, WRITTEN),
    "silent": (lambda shard: setattr(shard.cold, "silent", True), AS_IS, UNREAD, UNWRITTEN),
    "degraded": (
        lambda shard: shard.shard.store.tier_health.make_read_only(COLD, True),
        AS_IS,
        READ,
        CLOSING,
    ),
    "draining": (
        lambda shard: shard.set_tier(Tier.COLD, admin=AdminState.DRAINING),
        AS_IS,
        READ,
        CLOSING,
    ),
    "down": (lambda shard: shard.fail(Tier.COLD), OUT, OUT, CLOSED),
    "died": (
        lambda shard: shard.shard.cold_answer(ColdDied("killed"), shard.now),
        OUT,
        OUT,
        CLOSED,
    ),
    "stopped": (
        lambda shard: (shard.shard.begin_stop(shard.now, 5), shard.tick(0.01, 20)),
        OUT,
        OUT,
        CLOSED,
    ),
    "back": (
        lambda shard: (shard.fail(Tier.COLD), shard.recover(Tier.COLD, keep=True)),
        AS_IS,
        READ,
        WRITTEN,
    ),
    "in a new generation": (
        lambda shard: (shard.fail(Tier.COLD), shard.recover(Tier.COLD)),
        AS_IS,
        READ,
        WRITTEN,
    ),
    "replaced": (
        lambda shard: (
            shard.fail(Tier.COLD),
            shard.shard.store.abandon(COLD),  # as the probe that finds it empty does
            shard.recover(Tier.COLD),
        ),
        EMPTY,
        EMPTY,
        "READY READY READY ENDED",
    ),
    "starting": (
        lambda shard: (setattr(shard, "hold_cold", True), shard.shard.startup.begin()),
        BUSY,
        BUSY,
        BUSY,
    ),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("disk", DISKS)
def test_each_request_about_each_part_is_answered_on_a_disk_that_is(disk: str) -> None:
    def answer(fields: FindParts | MovePart, body: bytes = b"") -> str:
        prepare(shard := Shard())
        if (rid := shard.send(fields, body)) not in shard.answers:
            shard.tick(0.1, 10 * int(DIRECTORY_TIMEOUT_S + 1))
        _, result, data = shard.answers[rid]
        state = PartState(result.states[0] if isinstance(fields, FindParts) else result.state)
        assert data == (DATA if state is PartState.READY and not body else b"")
        return state.name

    prepare, found, to_reader, to_writer = DISKS[disk]
    assert [answer(FindParts((part.pack(),))) for part in PARTS] == found.split()
    assert [answer(read(part)) for part in PARTS] == to_reader.split()
    assert [answer(*write(part)) for part in PARTS] == to_writer.split()


@pytest.mark.slow
@pytest.mark.parametrize("disk", DISKS)
def test_requests_under_way_are_answered_when_the_disk_becomes(disk: str) -> None:
    shard = Shard()
    shard.hold_cold = True
    rids = {shard.send(read(STORED)), shard.send(*write(ABSENT)), shard.send(*write(ARRIVING))}
    DISKS[disk][0](shard)
    shard.hold_cold = False
    shard.tick(0.1, 10 * int(DIRECTORY_TIMEOUT_S + 1))
    assert rids <= shard.answers.keys()
    assert not shard.table.arriving


def test_failed_reads_trip_the_breaker_and_failed_channels_do_not() -> None:
    shard = Shard()
    assert all(shard.connect(shard.ticket()) for _ in range(30))
    assert shard.state(STORED) is PartState.STORED
    shard.cold.failing = FailureKind.IO_ERROR
    assert [shard.ask(read(STORED)).state for _ in range(30)][-1] == PartState.OUT


def test_a_disk_that_was_out_is_compared_with_the_table() -> None:
    shard = Shard()
    shard.fail(Tier.COLD)
    shard.tick()
    shard.cold.files[ABSENT.name] = shard.cold.files.pop(STORED.name)
    shard.recover(Tier.COLD, keep=True)
    shard.tick(times=2)
    assert (shard.state(STORED), list(shard.cold.files)) == (PartState.ABSENT, [ARRIVING.name])


# --- writers --------------------------------------------------------------------------------------


def test_a_writer_that_skips_a_piece_is_told_where_to_go_on() -> None:
    shard = Shard()
    assert shard.ask(*write(ABSENT, PIECE)).written == 0
    assert shard.state(ABSENT) is PartState.ARRIVING


def test_an_abandoned_part_gives_its_room_back() -> None:
    shard = Shard()
    shard.tick(ABANDONED_S - 0.1)
    assert shard.state(ARRIVING) is PartState.ARRIVING
    shard.tick(0.2)
    assert (shard.state(ARRIVING), list(shard.cold.files)) == (PartState.ABSENT, [STORED.name])


def test_a_part_waits_for_the_room_of_a_ledger_that_is_not_void_yet() -> None:
    shard = Shard()
    store = shard.shard.store
    store.ledger_index.is_used = True
    store.budget.ledger_bytes = store.budget.limit - store.budget.part_bytes
    store.ledger_index.abandon()
    assert shard.ask(*write(ABSENT)).state == PartState.BUSY
    shard.tick(0.1)
    assert shard.ask(*write(ABSENT)).state == PartState.READY


def test_a_second_copy_waits_while_the_writer_is_at_work() -> None:
    shard, copy = Shard(), MovePart(ARRIVING.pack(), 0, 0, Via.RELAY, True, Evicts.NEVER)
    assert shard.ask(copy).state == PartState.BUSY
    shard.tick(WRITER_HEAD_START_S)
    assert (shard.ask(copy).written, shard.ask(copy).state) == (PIECE, PartState.BUSY)


# --- tickets --------------------------------------------------------------------------------------


def test_a_ticket_opens_one_channel_in_time_and_under_the_same_credentials() -> None:
    shard = Shard()
    used, late = shard.ticket(), shard.ticket()
    assert list(map(shard.connect, (bytes(16), used, used))) == [False, True, False]
    shard.now += TICKET_LIFETIME_S
    assert not shard.connect(late)
    revoked = shard.ticket()
    shard.shard.parts.use_offer(OFFER)
    assert not shard.connect(revoked)
    too_late = shard.ticket()
    shard.fail(Tier.COLD)
    assert not shard.connect(too_late)


def test_a_small_part_on_an_open_channel_gets_its_ticket_without_waiting_for_the_disk() -> None:
    shard = Shard()
    shard.hold_cold = True
    fields, _ = write(ABSENT._replace(size_bytes=PIECE), via=Via.CHANNEL)
    fields = replace(fields, channel=bytes(16))
    assert shard.ask(fields).ticket
    on_another_channel = replace(fields, channel=b"\1" * 16)
    assert shard.ask(on_another_channel).state == PartState.BUSY, "the file is created only once"
    assert len(shard.shard.files.running_transfers) == 1


def test_a_repeated_request_gets_the_ticket_of_the_transfer_that_it_has_begun() -> None:
    shard = Shard()
    shard.hold_cold = True
    fields, _ = write(ABSENT, via=Via.CHANNEL)
    fields = replace(fields, channel=bytes(16))
    first = shard.ask(fields)
    repeated = shard.ask(fields)
    assert (repeated.state, repeated.ticket) == (PartState.READY, first.ticket)
    assert len(shard.shard.files.running_transfers) == 1


def test_transfers_and_tickets_share_a_limit_and_give_their_places_back() -> None:
    shard = Shard()
    for _ in range(2):
        shard.hold_cold = True
        for _ in range(MAX_TRANSFERS // 2):
            shard.ticket()
            assert shard.send(read(STORED)) not in shard.answers
        assert shard.ask(read(STORED)).state == shard.ask(*write(ABSENT)).state == PartState.BUSY
        shard.release_cold(MAX_TRANSFERS)
        shard.now += TICKET_LIFETIME_S
    assert counter(shard, "transfers_deferred") == 4


# --- hostile requests -----------------------------------------------------------------------------

INVALID = [
    b"",
    ABSENT.pack()[:20],
    *(
        ABSENT._replace(key=bad_key).pack()
        for bad_key in (b"", b"\0", b"\5k", b"\xff" * 300, bytes(1026))
    ),
    *(ABSENT._replace(size_bytes=size).pack() for size in (0, MAX_BYTES + 1)),
    ABSENT._replace(offset=2**64 - 1).pack(),
]


def test_what_no_client_would_send_is_refused_and_changes_nothing() -> None:
    shard, (valid, _) = Shard(), write(ABSENT)
    before = len(shard.cold.log), shard.table.change_count
    longer = ABSENT._replace(size_bytes=(RELAYED_PIECES + 1) * PIECE)
    ranges = (1, PIECE + 1), (0, 1), (PIECE, 0), (2 * PIECE, 3 * PIECE)
    for request in (
        *((FindParts((invalid,)), b"") for invalid in INVALID),
        *((replace(valid, part=invalid), DATA) for invalid in INVALID),
        *((replace(valid, start=a, end=b), bytes(max(b - a, 0))) for a, b in ranges),
        (replace(valid, part=longer.pack(), end=longer.size_bytes), bytes(longer.size_bytes)),
        (valid, DATA[1:]),
        (read(STORED), DATA),
        write(ABSENT._replace(size_bytes=PART_PIECES * PIECE + 1)),
        write(STORED._replace(size_bytes=PIECE)),
        write(STORED._replace(number=1, key=key("another"))),
    ):
        assert shard.answers[shard.send(*request)][0] is Status.BAD_REQUEST, request[0]
    assert (len(shard.cold.log), shard.table.change_count) == before


def hostile(random: Random) -> tuple[FindParts | MovePart | DropValues, bytes]:
    def mostly(usual: object, *others: object) -> object:
        return usual if random.random() < 0.9 else random.choice(others)

    id, size = random.randrange(40), mostly(2 * PIECE, 1, 4 * PIECE, 80 * PIECE, MAX_BYTES)
    number = mostly(random.randrange(2), 2**32 - 1)
    part = Part(bytes((id,)) * 16, number, mostly(0, 1, 2**59), size, key(mostly(id, 0)))
    packed = mostly(part.pack(), *INVALID)
    if random.random() < 0.005:
        return DropValues((part.id, b"")), b""
    if random.random() < 0.2:
        hits = tuple(random.choices((-(2**31), 1, 2**31 - 1), k=random.randrange(4)))
        return FindParts((packed,) * random.randrange(3), random.randrange(3), hits), b""
    start, via = mostly(random.randrange(2) * PIECE, 1, 2**63), mostly(Via.RELAY, *Via)
    end, is_write = mostly(start + PIECE, start, size), random.random() < 0.8
    fields = MovePart(
        packed, start, end, via, is_write, mostly(2, 0, 1), mostly(0.0, 5e-324, MAX_COST_S)
    )
    return fields, DATA[: end - start] if is_write and via is Via.RELAY else b""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_requests_are_answered_and_leave_no_stray_file(seed: int) -> None:
    shard, random = Shard(), Random(seed)
    budget = shard.shard.store.budget
    shard.hold_cold = True
    for _ in range(3000):
        _, result, _ = shard.answers.get(shard.send(*hostile(random)), (0, None, b""))
        if ticket := getattr(result, "ticket", b""):
            shard.connect(read_ticket(ticket).number)
        shard.cold.failing = random.choice(list(FailureKind)) if random.random() < 0.005 else None
        shard.release_cold(random.choice((0, 0, 0, 5)))
        shard.tick()
        if random.random() < 0.003:
            shard.fail(Tier.COLD)
            shard.recover(Tier.COLD, keep=random.random() < 0.7)
        assert budget.part_bytes == sum(map(disk_bytes_of, shard.table.held_parts)) <= MiB
    shard.hold_cold, shard.cold.failing = False, None
    shard.run()
    DISKS["back"][0](shard)
    shard.tick(0.1, 10 * int(ABANDONED_S + LISTING_INTERVAL_S))
    assert len(shard.answers) == shard.rid
    assert not shard.table.arriving
    assert shard.cold.files.keys() == {part.name for part in shard.table.held_parts}
