"""A session over a slow link: what moves a deadline, and what a write then asks of the nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

import pytest

from tiercluster.cluster.net.window import MAX_BYTES, MIN_BYTES, Window
from tiercluster.cluster.protocol.codec import encode_reply
from tiercluster.cluster.protocol.messages import (
    Kind,
    Mode,
    Refusal,
    Reply,
    Request,
    Status,
    Stored,
    Values,
)
from tiercluster.cluster.protocol.routing import Router
from tiercluster.cluster.session.attempt import (
    MAX_REFUSED_S,
    MAX_RESTARTS,
    MAX_SLOW_TRIES,
    MAX_STARVED_S,
    Attempt,
)
from tiercluster.cluster.session.session import KEPT_S, WINDOW_BYTES, Session
from tiercluster.operations.operations import GetOp, Operation, Path, Patience, StoreOp
from tiercluster.tiermap import Member, TierMap

from .fake_connection import FakeConnection

MAP = TierMap("c", 5, 5, (Member("n1", "a:1", incarnation="x#1"),), replicas=2)
LARGE = bytes(2**20)


class SessionOnSlowLink:
    def __init__(self, slack_s: float = 0.0, router: Router | None = None) -> None:
        self.now = 100.0
        self.link = FakeConnection("n1", "a:1")
        self.link.path = Path("a:1", slack_s)
        self.session = Session(cast(Any, None), ["a:1"], None, router or Router(MAP))
        self.session.members.links = {"a:1": cast(Any, self.link)}

    def begin(self, operation: Operation) -> Attempt:
        return self.session.begin(operation, self.now, self.now + 1.0)

    def passes(self, seconds: float, *, is_moving: bool = False) -> None:
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            if is_moving:
                self.link.pulse.note_progress(self.now)
            self.session.pump(self.now)

    def answer(
        self, status: Status, text: str = "", at: int = -1, *, lacks_body: bool = False
    ) -> None:
        asked = self.asked[at]
        fields = Stored((7,)) if status is Status.OK else Refusal(text, lacks_body)
        reply = Reply(asked.kind, asked.rid, 5, int(self.now * 1000), status, fields)
        self.link.arrive(encode_reply(reply))
        self.session.pump(self.now)
        self.passes(0.1)

    @property
    def asked(self) -> list[Request]:
        return [request for request in self.link.sent if request.kind in (Kind.GET, Kind.STORE)]


def store(value: bytes = LARGE) -> StoreOp:
    return StoreOp(Mode.SET, (b"\0k",), (value,), b"\0", None)


def remembered_until(request: Request) -> int:
    return request.deadline_ms + (request.slow.kept_ms if request.slow else 0)


def test_a_read_whose_answer_is_arriving_neither_ends_nor_is_repeated() -> None:
    world = SessionOnSlowLink()
    read = world.begin(GetOp((b"\0k",)))
    world.passes(30.0, is_moving=True)
    world.passes(0.8)
    assert (read.is_done, len(world.asked)) == (False, 1)
    world.passes(0.4)
    assert read.error is not None
    assert read.operation.extra_time_s == pytest.approx(30.0)


def test_a_far_member_gets_its_slack() -> None:
    world = SessionOnSlowLink(slack_s=2.0)
    call = world.begin(GetOp((b"\0k",)))
    world.passes(1.2)
    assert not call.is_done
    world.passes(2.0)
    assert call.is_done


def test_a_small_write_on_a_lan_asks_for_nothing_special() -> None:
    world = SessionOnSlowLink()
    world.begin(store(b"small"))
    assert (world.asked[0].slow, world.asked[0].deadline_ms) == (None, 101_000)


def test_a_late_body_is_named_and_not_sent_again() -> None:
    world = SessionOnSlowLink()
    write = world.begin(store())
    world.passes(5.0, is_moving=True)
    world.answer(Status.DEADLINE)
    first, second = world.asked
    assert second.slow is not None
    assert (second.body, second.slow.body_of) == (b"", first.rid)
    assert world.now < second.deadline_ms / 1000 <= write.deadline
    world.answer(Status.OK)
    assert (write.is_done, write.error) == (True, None)


def test_a_node_with_little_memory_gets_a_large_body_only_once_it_has_reserved_room() -> None:
    world = SessionOnSlowLink()
    world.link.limit_writes(len(LARGE) - 1)
    write = world.begin(store())
    world.answer(Status.PROCEED)
    world.passes(0.9, is_moving=False)  # another write would be repeated by now
    for_room, whole = world.asked
    assert (for_room.body, for_room.slow.asked_bytes) == (b"", len(LARGE))
    assert (whole.body, whole.slow.room_of) == (LARGE, for_room.rid)
    world.answer(Status.OK)
    assert (write.is_done, write.error, write.retries) == (True, None, 0)


def test_a_body_that_is_never_kept_is_sent_only_a_few_times() -> None:
    world = SessionOnSlowLink()
    write = world.begin(store())
    for _ in range(20):
        world.passes(2.0, is_moving=True)
        world.answer(Status.DEADLINE)
        world.answer(Status.RETRY, lacks_body=True)
    assert write.error is not None
    assert 1 < sum(bool(request.body) for request in world.asked) <= MAX_RESTARTS + 2


def test_no_retry_of_a_write_that_may_be_applied_outlasts_the_memory_of_it() -> None:
    world = SessionOnSlowLink(slack_s=0.5)
    write = world.begin(store(b"small"))
    world.passes(3.0, is_moving=True)
    world.link.epoch += 1
    world.session.members.has_changed = True
    world.passes(0.6, is_moving=True)
    world.answer(Status.MOVED)
    first, repeated, after_move = world.asked
    assert (repeated.rid, after_move.prior) == (first.rid, first.rid)
    assert first.deadline_ms < 103_000 < repeated.deadline_ms
    assert [remembered_until(request) for request in world.asked] == [
        pytest.approx(111_500, abs=3)
    ] * 3
    world.passes(KEPT_S, is_moving=True)
    world.answer(Status.RETRY)
    assert len(world.asked) == 3
    assert "not known whether this was applied" in str(write.error)


def test_small_writes_to_a_far_member_wait_in_the_client_while_earlier_ones_are_answered() -> None:
    world = SessionOnSlowLink(slack_s=0.2)
    writes = [world.begin(store(bytes(2**15))) for _ in range(20)]
    assert len(world.asked) == 4
    world.begin(store(b"tiny"))
    world.answer(Status.OK)
    for at in (*range(4), *range(5, 21)):
        world.passes(0.3)
        world.answer(Status.OK, at=at)
    assert [(write.is_done, write.error) for write in writes] == [(True, None)] * 20
    assert len(world.asked) == 21
    assert world.link.window.size_bytes == MIN_BYTES


def test_quick_answers_widen_the_window_up_to_its_limit() -> None:
    window = Window()
    for _ in range(1000):
        window.note_answer(2**15, queued_s=0.0)
    assert window.size_bytes == MAX_BYTES


def test_a_small_write_that_is_always_late_is_given_up() -> None:
    world = SessionOnSlowLink(slack_s=0.2)
    write = world.begin(store(bytes(2**15)))
    for _ in range(MAX_SLOW_TRIES + 2):
        world.passes(2.0, is_moving=True)
        world.answer(Status.DEADLINE)
    assert write.error is not None


def test_large_writes_wait_for_room_in_the_window_and_small_ones_do_not() -> None:
    world, count = SessionOnSlowLink(), WINDOW_BYTES // len(LARGE)
    writes = [world.begin(store()) for _ in range(count + 2)]
    world.begin(store(b"small"))
    world.passes(3.0, is_moving=True)
    assert len(world.asked) == count + 1
    world.answer(Status.OK, at=0)
    assert len(world.asked) == count + 2
    assert not any(write.error for write in writes)


def test_a_call_waits_while_its_node_says_so_and_then_for_one_timeout() -> None:
    world = SessionOnSlowLink()
    attempt = world.begin(GetOp((b"\0k",)))
    for _ in range(round(2 * MAX_REFUSED_S)):
        world.passes(0.7)
        world.answer(Status.WAITING)
    assert attempt.error is None
    world.passes(1.1)
    assert attempt.error is not None


@pytest.mark.parametrize("is_write", [False, True])
def test_a_hurried_call_ends_with_its_timeout_although_its_node_says_to_wait(
    is_write: bool,
) -> None:
    world = SessionOnSlowLink()
    operation = store(b"small") if is_write else GetOp((b"\0k",))
    operation.patience = Patience.HURRIED
    attempt = world.begin(operation)
    while not attempt.is_done and world.now < attempt.began + 5:
        world.answer(Status.WAITING)
    assert world.now - attempt.began == pytest.approx(1.0, abs=0.15)
    assert "n1 is waiting for its disk" in str(attempt.error)
    assert len(world.asked) == 1


@pytest.mark.parametrize(("copies", "is_inlined"), [(1, True), (2, False)])
def test_an_owner_that_was_slow_with_a_large_value_is_asked_only_for_manifests(
    copies: int, is_inlined: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = (*MAP.members, Member("n2", "a:2"), Member("n3", "a:3"))
    router = Router(replace(MAP, members=members, replicas=copies))
    world = SessionOnSlowLink(router=router)
    for member in members[1:]:
        link = FakeConnection(member.id, member.address)
        world.session.members.links[member.address] = cast(Any, link)
    monkeypatch.setattr("tiercluster.cluster.session.session.monotonic", lambda: world.now)
    key = next(key for n in range(99) if router.owner_of(key := b"\0k%d" % n) == "n1")

    for _ in range(2):
        read = GetOp((key,))
        read.inline_bytes = len(LARGE)
        world.begin(read)
        world.passes(0.5, is_moving=True)
        values = Values((len(LARGE),), b"\0")
        reply = Reply(Kind.GET, world.asked[-1].rid, 5, 0, Status.OK, values, LARGE)
        world.link.arrive(encode_reply(reply))
        world.passes(0.1)
    assert [request.fields.inline_bytes > 0 for request in world.asked] == [True, is_inlined]


def test_a_call_that_a_busy_node_keeps_refusing_ends_at_a_limit() -> None:
    world = SessionOnSlowLink()
    write = world.begin(store(b"small"))
    while not write.is_done and world.now < write.began + 2 * MAX_REFUSED_S:
        world.answer(Status.WAITING)
        world.answer(Status.RETRY, "the disk is behind")
    assert write.error is not None
    assert world.now - write.began == pytest.approx(MAX_REFUSED_S + 1, abs=0.5)


def starve(world: SessionOnSlowLink, seconds: float) -> None:
    """Let time pass, in which only the node's heartbeats arrive."""
    for _ in range(round(seconds * 10)):
        world.link.pulse.heard_at = world.now
        world.passes(0.1)


@pytest.mark.parametrize("is_write", [False, True])
def test_a_costly_call_reaches_a_node_that_reads_each_request_late(is_write: bool) -> None:
    world = SessionOnSlowLink()
    operation = store(b"small") if is_write else GetOp((b"\0k",))
    operation.patience = Patience.COSTLY
    call = world.begin(operation)
    starve(world, 2.0)
    world.answer(Status.DEADLINE, at=0)
    again = world.asked[-1]
    starve(world, 2.0)
    assert again.rid != world.asked[0].rid
    assert again.deadline_ms > world.now * 1000
    assert call.error is None
    starve(world, MAX_STARVED_S)
    assert call.error is not None


def test_a_costly_call_waits_for_a_node_that_is_late_with_its_greeting() -> None:
    world = SessionOnSlowLink()
    world.link.is_ready = False
    read = GetOp((b"\0k",))
    read.patience = Patience.COSTLY
    call = world.begin(read)
    starve(world, MAX_STARVED_S)
    assert (call.error, world.asked) == (None, [])
    world.link.is_ready = True
    starve(world, 1.0)
    assert world.asked


def test_a_prompt_refusal_as_late_does_not_lengthen_the_timeout() -> None:
    world = SessionOnSlowLink()
    read = GetOp((b"\0k",))
    read.patience = Patience.COSTLY
    call = world.begin(read)
    world.answer(Status.DEADLINE)
    world.passes(1.1)
    assert call.error is not None


def test_heartbeats_count_again_after_each_sign_of_life() -> None:
    world = SessionOnSlowLink()
    read = GetOp((b"\0k",))
    read.patience = Patience.COSTLY
    call = world.begin(read)
    for _ in range(3):
        starve(world, MAX_STARVED_S)
        world.answer(Status.WAITING)
    assert call.error is None


def test_a_costly_write_is_repeated_only_on_a_new_connection() -> None:
    world = SessionOnSlowLink()
    write = store(b"small")
    write.patience = Patience.COSTLY
    world.begin(write)
    starve(world, 2.0)
    assert len(world.asked) == 1
    world.link.epoch += 1
    world.passes(0.1)
    assert [request.rid for request in world.asked] == [world.asked[0].rid] * 2


@pytest.mark.parametrize(
    ("patience", "is_write", "waited_s"),
    [
        (Patience.COSTLY, True, MAX_STARVED_S + 1.0),
        (Patience.COSTLY, False, MAX_STARVED_S + 1.0),
        (Patience.ONCE, False, MAX_STARVED_S + 1.0),
        (Patience.ALWAYS, False, MAX_STARVED_S + 1.0),
        (Patience.ALWAYS, True, 1.0),
        (Patience.HURRIED, False, 1.0),
    ],
)
def test_heartbeats_keep_a_costly_call_waiting_and_a_read_that_would_raise(
    patience: Patience, is_write: bool, waited_s: float
) -> None:
    world = SessionOnSlowLink()
    operation = store(b"small") if is_write else GetOp((b"\0k",))
    operation.patience = patience
    call = world.begin(operation)
    while not call.is_done:
        world.link.pulse.heard_at = world.now
        world.passes(0.1)
    assert world.now - call.began == pytest.approx(waited_s, abs=0.15)


def test_heartbeats_do_not_stretch_a_timeout_below_the_default() -> None:
    world = SessionOnSlowLink()
    read = GetOp((b"\0k",))
    read.patience = Patience.ALWAYS
    call = world.session.begin(read, world.now, world.now + 0.5)
    while not call.is_done:
        world.link.pulse.heard_at = world.now
        world.passes(0.1)
    assert world.now - call.began == pytest.approx(0.5, abs=0.15)
