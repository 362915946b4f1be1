"""Links to other nodes: an address may have passed to another node."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from unittest.mock import Mock, call, patch

import cbor2
import pytest
import zmq

from tests.harness.cluster import wait_until
from tests.harness.ports import free_ports
from tiercluster.cluster.net.sockets import CONNECT_TIMEOUT_MS
from tiercluster.cluster.protocol.codec import decode_request, encode_reply
from tiercluster.cluster.protocol.messages import Kind, Ping, Refusal, Reply, Status, StatusQuery
from tiercluster.common.codec import PROTOCOL
from tiercluster.node.access.security import KeyPair, NodeKeys
from tiercluster.node.workers import peer_links
from tiercluster.node.workers.peer_links import PeerLinks
from tiercluster.node.workers.poller import Poller
from tiercluster.tiermap import Member, TierMap


@pytest.fixture
def context() -> Iterator[zmq.Context[zmq.Socket[bytes]]]:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    yield context
    context.destroy(0)


@pytest.mark.parametrize("status", [Status.SHED, Status.MISDIRECTED])
def test_a_request_names_its_member_and_the_refusal_of_another_node_is_no_answer(
    context: zmq.Context[zmq.Socket[bytes]], status: Status
) -> None:
    (port,) = free_ports(1)
    node = context.socket(zmq.ROUTER)
    node.bind(f"tcp://127.0.0.1:{port}")
    poller, bad, replies = Poller(), list[str](), Mock()
    links = PeerLinks(context, poller, "n1", None, replies, lambda: bad.append("bad"))
    links.use_map(TierMap(cluster_id="p#1", members=(Member("n2", f"127.0.0.1:{port}"),)))
    wait_until(lambda: links.send("n2", Kind.STATUS, 1, 1, StatusQuery()), "connected")
    sender, *frames = node.recv_multipart()
    assert decode_request(frames).to == ("n2", "p#1")
    reply = Reply(Kind.STATUS, 1, 1, 0, status, Refusal("busy"))
    node.send_multipart([sender, *encode_reply(reply)])
    socket, _for_pings = links.receivers
    assert socket.poll(60_000)
    links.receivers[socket]()
    assert replies.call_args_list == ([call("n2", reply)] if status is Status.SHED else [])
    assert not bad
    links.close()
    poller.close()
    node.close(0)


def test_pings_have_their_own_connection_and_stop_without_the_main_one(
    context: zmq.Context[zmq.Socket[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_links, "EMPTY_REQUEST_S", 0.0)
    node = context.socket(zmq.ROUTER)
    address = f"127.0.0.1:{node.bind_to_random_port('tcp://127.0.0.1')}"
    poller = Poller()
    links = PeerLinks(context, poller, "n1", None, Mock(), Mock())
    links.use_map(TierMap(members=(Member("n2", address),)))
    ping = partial(links.send, "n2", Kind.PEER_PING, 0, 1, Ping("n1", "x", 0, 1, "", False))
    wait_until(ping, "connected")
    senders = set[bytes]()
    while len(senders) < 2:
        assert node.poll(60_000)
        senders.add(node.recv_multipart()[0])
    main, _for_pings = links.receivers
    main.disconnect(f"tcp://{address}")
    wait_until(lambda: not main.poll(0, zmq.POLLOUT), "disconnected")
    assert not ping()
    links.close()
    poller.close()
    node.close(0)


def test_a_member_with_an_older_protocol_is_named_once(
    context: zmq.Context[zmq.Socket[bytes]], caplog: pytest.LogCaptureFixture
) -> None:
    node = context.socket(zmq.ROUTER)
    port = node.bind_to_random_port("tcp://127.0.0.1")
    poller = Poller()
    links = PeerLinks(context, poller, "n1", None, Mock(), Mock())
    links.use_map(TierMap(members=(Member("n2", f"127.0.0.1:{port}"),)))
    wait_until(lambda: links.send("n2", Kind.STATUS, 1, 1, StatusQuery()), "connected")
    sender, *_ = node.recv_multipart()
    socket, _for_pings = links.receivers
    for _ in range(2):
        node.send_multipart([sender, cbor2.dumps([PROTOCOL - 1, "whatever"])])
        assert socket.poll(60_000)
        links.receivers[socket]()
    links.close()
    poller.close()
    node.close(0)
    assert caplog.text.count("upgrade n2") == 1


def test_a_member_that_has_restarted_is_dialled_at_once(
    context: zmq.Context[zmq.Socket[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_links, "RECONNECT_MS", 600_000)
    address, poller = f"127.0.0.1:{free_ports(1)[0]}", Poller()
    links = PeerLinks(context, poller, "n1", None, Mock(), Mock())
    for process in ("first", "second"):
        with zmq.Context() as own, own.socket(zmq.ROUTER) as node:
            node.bind(f"tcp://{address}")
            links.use_map(TierMap(members=(Member("n2", address, incarnation=f"{process}#1"),)))
            ask = partial(links.send, "n2", Kind.STATUS, 1, 1, StatusQuery())
            wait_until(lambda: ask() and node.poll(100), f"the {process} is reached")  # noqa: B023
    links.close()
    poller.close()


@pytest.mark.parametrize(("rejoined", "dialled"), [("", []), ("n1", [2, 2, 3, 3]), ("n2", [2, 2])])
def test_links_do_not_wait_for_the_kernel_after_a_partition(
    context: zmq.Context[zmq.Socket[bytes]], rejoined: str, dialled: list[int]
) -> None:
    """It repeats an unanswered attempt to connect less and less often, at last once a minute. A
    member that is back would be voted out again and again."""

    def map_with(back: str) -> TierMap:
        incarnations = {n: f"p{n}#{1 + (f'n{n}' == back)}" for n in (1, 2, 3)}
        members = (
            Member(f"n{n}", f"127.0.0.1:{n}", incarnation=i) for n, i in incarnations.items()
        )
        return TierMap(members=tuple(members))

    poller = Poller()
    links = PeerLinks(context, poller, "n1", None, Mock(), Mock())
    with patch.object(zmq.Socket, "connect", autospec=True) as connect:
        links.use_map(map_with(""))
        timeouts = {call.args[0].connect_timeout for call in connect.call_args_list}
        connect.reset_mock()
        links.use_map(map_with(rejoined))
    links.close()
    poller.close()
    assert [call.args[1] for call in connect.call_args_list] == [
        f"tcp://127.0.0.1:{n}" for n in dialled
    ]
    assert timeouts == {CONNECT_TIMEOUT_MS}


def test_there_is_no_link_to_the_shards_of_a_revoked_node(
    context: zmq.Context[zmq.Socket[bytes]],
) -> None:
    pair, poller = KeyPair(*zmq.curve_keypair()), Poller()
    nodes = tuple((node, pair.public) for node in ("n1", "n2", "n3"))
    keys = NodeKeys(pair, pair, (pair.public,), nodes, {}, frozenset())
    links = PeerLinks(context, poller, "n1", keys, Mock(), Mock())
    members = (Member(id_, f"127.0.0.1:{n}") for n, id_ in enumerate(("n2", "n3", "n3.1"), 1))
    links.use_map(TierMap(members=tuple(members)))
    assert len(links.receivers) == 2 * 3
    links.use_keys(replace(keys, nodes=nodes[:2]))
    assert [socket.last_endpoint for socket in links.receivers] == 2 * [b"tcp://127.0.0.1:1"]
    links.use_keys(keys)
    assert len(links.receivers) == 2 * 3
    links.close()
    poller.close()
