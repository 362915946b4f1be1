"""Members that know each other by their keys."""

from __future__ import annotations

from collections.abc import Callable

import zmq

from tiercluster.node.workers.raft_transport import ZmqWire
from tiercluster.tiermap.raft import RaftCounters, RaftSettings

from .loopback import Loopback, with_keys

MakeLoopback = Callable[..., Loopback]


def test_members_with_keys_agree(make: MakeLoopback) -> None:
    three = with_keys(make(3))
    three.start()
    for name in three.names:
        three.commit(name, f"from {name}")

    assert "secret" not in repr(three.keys["n1"])


def test_an_unknown_key_is_not_let_in(make: MakeLoopback) -> None:
    pair = with_keys(make(2))
    settings: RaftSettings = pair.settings("n1")
    wire = ZmqWire(settings)
    heard: list[tuple[str, bytes]] = []
    wire.deliver = lambda sender, data: heard.append((sender, data))
    try:
        with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
            stranger.linger = 0
            stranger.routing_id = b"n2"
            stranger.curve_publickey, stranger.curve_secretkey = zmq.curve_keypair()
            stranger.curve_serverkey = pair.keys["n1"].public
            stranger.connect(f"tcp://{settings.raft_address}")
            stranger.send(b"let me in")
            for _ in range(50):
                wire.poll(0.1)
                if wire.denied:
                    break
            wire.poll(0.1)
    finally:
        wire.close()

    assert wire.denied
    assert heard == []


def test_connections_with_an_unknown_key_are_counted(make: MakeLoopback) -> None:
    pair = with_keys(make(2))
    pair.start("n1")
    ear = pair.ears["n1"]
    with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
        stranger.linger = 0
        stranger.curve_publickey, stranger.curve_secretkey = zmq.curve_keypair()
        stranger.curve_serverkey = pair.keys["n1"].public
        stranger.connect(f"tcp://127.0.0.1:{pair.ports['n1']}")
        ear.wait(lambda: any(isinstance(e, RaftCounters) and e.denied for e in ear.events))
