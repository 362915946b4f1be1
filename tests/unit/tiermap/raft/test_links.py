"""Sessions: valid messages between two members, and leftovers from earlier processes."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import cbor2
import pytest
from pysyncobj.node import Node

from tiercluster.common.codec import PROTOCOL
from tiercluster.tiermap.raft.links import Links, OwnStatus
from tiercluster.tiermap.raft.messages import PeerHello, decode, encode_hello, encode_raft

VOTE = {"type": "response_vote", "term": 1}


@dataclass
class End:
    """One member's links, and their recorded actions."""

    name: str
    peer: str
    session: int = 100
    cluster: str = "c"
    group: int = 0
    more_peers: tuple[str, ...] = ()
    now: float = 0.0
    sent: list[bytes] = field(default_factory=list)
    log: list[Any] = field(default_factory=list)
    is_broken: bool = False

    def __post_init__(self) -> None:
        self.links = Links(
            self.name,
            frozenset({self.peer, *self.more_peers}),
            self.cluster,
            self.group,
            self,
            lambda: self.now,
            self.session,
            keep_warm_s=0.25,
            link_timeout_s=2.0,
        )
        self.links.status = lambda: OwnStatus(3, 9, 8, "d")
        self.links.on_hello = lambda peer, hello: self.log.append(("hello", hello.session))
        self.links.on_new_session = lambda: self.log.append("new session")
        self.links.setOnNodeConnectedCallback(lambda node: self.log.append("up"))
        self.links.setOnNodeDisconnectedCallback(lambda node: self.log.append("down"))
        self.links.setOnMessageReceivedCallback(lambda node, body: self.log.append(body["type"]))

    def send(self, peer: str, data: bytes) -> bool:
        if self.is_broken:
            return False
        self.sent.append(data)
        return True

    def on_advertised(self, peer: str, address: str) -> None: ...

    def reconnect(self, peer: str) -> None:
        self.log.append(f"{peer} is elsewhere")


def talk(a: End, b: End) -> None:
    """Until neither has anything more to say."""
    for _ in range(20):
        if not a.sent and not b.sent:
            return
        for sender, other in ((a, b), (b, a)):
            sent, sender.sent = sender.sent, []
            for data in sent:
                other.links.receive(sender.name, data)
    raise AssertionError("they never stop")


@pytest.fixture
def a() -> End:
    return End("a", "b")


@pytest.fixture
def b() -> End:
    return End("b", "a", session=200)


def met(a: End, b: End) -> None:
    a.links.tick()
    talk(a, b)
    a.log.clear()
    b.log.clear()


def test_a_link_is_up_when_both_know_each_other(a: End, b: End) -> None:
    a.links.tick()
    talk(a, b)
    assert "up" in a.log
    assert "up" in b.log


def test_messages_pass_between_the_present_sessions(a: End, b: End) -> None:
    met(a, b)
    assert a.links.send(Node("b"), VOTE)
    talk(a, b)
    assert b.log == ["response_vote"]


def test_nothing_is_sent_before_the_link_is_up(a: End) -> None:
    assert not a.links.send(Node("b"), VOTE)


def test_a_message_from_an_earlier_session_is_dropped(a: End, b: End) -> None:
    met(a, b)
    a.links.send(Node("b"), VOTE)
    late = a.sent.pop()
    reborn = End("a", "b", session=101)
    reborn.links.tick()
    talk(reborn, b)
    b.log.clear()
    b.links.receive("a", late)
    assert b.log == []


def test_a_message_to_an_earlier_session_is_dropped(a: End, b: End) -> None:
    met(a, b)
    a.links.send(Node("b"), VOTE)
    reborn = End("b", "a", session=201)
    reborn.links.receive("a", a.sent.pop())
    assert reborn.log == []


def test_a_new_session_takes_the_link_down_and_up_again(a: End, b: End) -> None:
    met(a, b)
    reborn = End("a", "b", session=101)
    reborn.links.tick()
    talk(reborn, b)
    assert [entry for entry in b.log if entry in ("up", "down")] == ["down", "up"]


def test_a_member_whose_clock_was_set_back_takes_a_later_session(a: End, b: End) -> None:
    met(a, b)
    reborn = End("a", "b", session=50)
    reborn.links.tick()
    talk(reborn, b)
    assert "new session" in reborn.log
    assert "up" in reborn.log
    assert reborn.links.send(Node("b"), VOTE)
    b.log.clear()
    talk(reborn, b)
    assert b.log == ["response_vote"]


def test_other_clusters_and_other_names_are_refused(b: End) -> None:
    for hello in (PeerHello("other", "a", 1, 200, 0, 1), PeerHello("c", "x", 1, 200, 0, 1)):
        b.links.receive("a", encode_hello(replace(hello, to="b")))
    b.links.receive("x", encode_hello(PeerHello("c", "x", 1, 200, 0, 1, to="b")))
    assert b.links.refused == 3
    assert b.log == []
    assert b.sent == []


def test_a_hello_for_another_member_is_ignored(b: End) -> None:
    """It echoes that member's session, which would otherwise make this one end all its links."""
    b.links.receive("a", encode_hello(PeerHello("c", "a", 1, 999, 0, 1, to="x")))
    assert (b.links.refused, b.log, b.sent) == (1, [], [])


def test_garbage_is_counted_and_nothing_else(b: End) -> None:
    b.links.receive("a", b"\x81" * 1000)
    b.links.receive("a", encode_raft(1, 200, VOTE))  # of a session nobody has heard of
    assert b.links.refused == 2
    assert b.log == []


def test_a_peer_that_speaks_another_version_gets_no_link_and_is_named_once(
    b: End, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        b.links.receive("a", cbor2.dumps([PROTOCOL + 1, "hello", "whatever"]))
    assert (b.log, b.links.refused) == ([], 3)
    (record,) = caplog.records
    versions = f"protocol {PROTOCOL + 1}, this node {PROTOCOL}"
    assert (
        record.message == f"cannot connect to another voter: a speaks {versions}: upgrade this node"
    )


def test_a_quiet_link_is_kept_warm(a: End, b: End) -> None:
    met(a, b)
    for _ in range(16):
        a.now += 0.125
        a.links.tick()
    assert len(a.sent) == 2  # within the time after which the link would be down
    assert all(isinstance(decode(data), PeerHello) for data in a.sent)


@pytest.mark.parametrize("is_warm", [True, False])
def test_h17_the_first_vote_after_a_quiet_time_is_heard(a: End, b: End, is_warm: bool) -> None:
    """The library closes a link that was idle at the first send, so the first election is lost."""
    met(a, b)
    for _ in range(960):  # two minutes
        a.now = b.now = a.now + 0.125
        for end in (a, b) if is_warm else ():
            end.links.tick()
        talk(a, b)
    a.links.tick()
    assert ("down" in a.log + b.log) == (not is_warm)
    assert a.links.send(Node("b"), VOTE) == is_warm
    talk(a, b)
    assert ("response_vote" in b.log) == is_warm


def test_a_silent_link_goes_down(a: End, b: End) -> None:
    met(a, b)
    a.now += 2.1
    a.links.tick()
    assert a.log == ["down"]


def test_a_wire_that_refuses_takes_the_link_down(a: End, b: End) -> None:
    met(a, b)
    a.is_broken = True
    assert not a.links.send(Node("b"), VOTE)
    assert a.log == ["down"]


def test_a_peer_whose_link_stays_down_is_dialled_again(a: End, b: End) -> None:
    """Other nodes have the old addresses of both, so neither hears from the other."""
    for a.now in (0.0, 0.5, 1.0, 1.5, 2.0):
        a.links.tick()
        assert a.log.count("b is elsewhere") == (a.now > 1.0)
    talk(a, b)
    assert "up" in a.log
    a.now += 1.5
    a.links.tick()
    assert a.log.count("b is elsewhere") == 1


def test_a_peer_that_missed_that_the_voters_changed_is_told_and_gets_no_link(
    a: End, b: End
) -> None:
    later = End("b", "a", group=7)
    a.links.on_newer_voters = lambda peer: a.log.append(f"{peer} has moved on")
    for end in (a, later):
        end.links.tick()
    talk(a, later)
    assert set(a.log) == {"b has moved on"}
    assert later.log == []


def test_a_member_of_another_cluster_of_this_name_loses_its_link(a: End, b: End) -> None:
    """It is linked while it cannot tell: a member without a state may be of any cluster."""
    a.links.status = lambda: OwnStatus(3, 9, 8, "d", "n1#1")
    met(a, b)
    b.links.status = lambda: OwnStatus(9, 99, 99, "e", "n2#1")
    b.now += 1.5
    b.links.tick()
    assert b.links.send(Node("a"), VOTE)
    talk(a, b)
    assert a.log == ["down"]


def test_a_member_that_counts_other_voters_gets_no_link(b: End) -> None:
    a = End("a", "b", more_peers=("x",))
    a.links.tick()
    b.links.tick()
    talk(a, b)
    assert (a.log, b.log) == ([], [])


def test_a_peer_that_no_longer_hears_us_is_dialled_again(a: End, b: End) -> None:
    """The messages of a go astray after the handshake, while those of b still arrive."""
    a.links.tick()
    talk(a, b)
    assert a.links.linked == ("b",)

    for step in range(1, 30):
        a.now = b.now = step * 0.25
        a.links.tick()
        b.links.tick()
        sent, b.sent = b.sent, []
        for data in sent:
            a.links.receive("b", data)
    assert "b is elsewhere" in a.log
