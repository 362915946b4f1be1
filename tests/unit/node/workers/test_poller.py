"""The shard's poller misses no message, and does not check unused sockets."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import patch

import zmq

from tiercluster.node.workers import poller as module
from tiercluster.node.workers.poller import Poller
from tiercluster.tiermap.sockets.frames import is_readable


def test_of_a_hundred_sockets_only_the_used_one_is_looked_at() -> None:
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
            poller.used.add(used)
            with patch.object(module, "is_readable", wraps=is_readable) as looks:
                for message in (b"one", b"two"):
                    assert list(poller.wait(0)) == [used]
                    assert used.recv() == message
                assert not poller.wait(0)
            assert {look.args[0] for look in looks.call_args_list} == {used}
    finally:
        context.destroy(0)
