"""The shard's poller misses no message, and does not check unused sockets."""

from __future__ import annotations

import select
from contextlib import closing
from socket import socketpair
from unittest.mock import patch

import pytest
import zmq

from tiercluster.cluster.net.sockets import is_readable
from tiercluster.node.workers import poller as module
from tiercluster.node.workers.poller import READ, WRITE, Poller


def test_of_a_hundred_sockets_only_the_used_one_is_checked() -> None:
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    sender, *sockets = (context.socket(zmq.PAIR) for _ in range(101))
    try:
        with closing(Poller()) as poller:
            for socket in sockets:
                poller.register(socket)
            used = sockets[0]
            used.bind("inproc://used")
            sender.connect("inproc://used")
            assert not poller.wait(0)
            sender.send(b"one")
            sender.send(b"two")
            assert is_readable(used)  # which takes the signal from its descriptor
            poller.sockets_to_recheck.add(used)
            with patch.object(module, "is_readable", wraps=is_readable) as looks:
                for message in (b"one", b"two"):
                    assert list(poller.wait(0)) == [used]
                    assert used.recv() == message
                assert not poller.wait(0)
            assert {look.args[0] for look in looks.call_args_list} == {used}
    finally:
        context.destroy(0)


@pytest.mark.parametrize("has_epoll", [True, False])
def test_a_descriptor_is_ready_for_what_it_is_watched_for(
    has_epoll: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_epoll:
        monkeypatch.delattr(select, "epoll", raising=False)
    ours, theirs = socketpair()
    with closing(Poller()) as poller, ours, theirs:
        poller.watch(ours.fileno(), READ, "ours")
        assert poller.wait(-1.0) == {}
        theirs.send(b"x")
        for events in (READ, WRITE, READ | WRITE):
            poller.watch(ours.fileno(), events, "ours")
            assert poller.wait(10.0) == {"ours": events}
        poller.watch(ours.fileno(), WRITE, "ours")
        theirs.close()
        assert poller.wait(10.0) == {"ours": WRITE}
        poller.watch(ours.fileno(), 0, None)
        assert poller.wait(0.0) == {}
