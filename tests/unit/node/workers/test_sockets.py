"""A hazard of libzmq 4.3.5: a lost connection with a full queue, and a heartbeat, end a process."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import sys, time, zmq
from tiercluster.node.workers.peer_links import tune
context = zmq.Context()
router, other = context.socket(zmq.ROUTER), zmq.Context()
tune(router, None)
router.rcvhwm = 1
router.heartbeat_ivl, router.heartbeat_timeout = int(sys.argv[1]), 1000
port = router.bind_to_random_port("tcp://127.0.0.1", 20000, 30000)
dealer = other.socket(zmq.DEALER)
dealer.rcvhwm = 1  # what it does not read makes its end a reset
dealer.connect(f"tcp://127.0.0.1:{port}")
dealer.send(b"hello")
identity, _ = router.recv_multipart()
for _ in range(100):
    router.send_multipart([identity, bytes(10_000)], zmq.DONTWAIT)
for _ in range(5000):
    try:
        dealer.send(bytes(1000), zmq.DONTWAIT)
    except zmq.Again:
        break
time.sleep(0.2)
dealer.close(0)
other.term()
time.sleep(0.3)
print("alive")
"""


def alive(heartbeat_ms: int) -> bool:
    command = [sys.executable, "-c", SCRIPT, str(heartbeat_ms)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    return done.returncode == 0 and done.stdout == "alive\n"


@pytest.mark.slow
def test_a_connection_that_is_lost_with_a_full_queue_ends_no_node() -> None:
    assert alive(heartbeat_ms=0)


def test_with_heartbeats_on_the_receiving_side_libzmq_would_abort() -> None:
    """The reason for `tune`; if this fails, ZeroMQ has been fixed."""
    if alive(heartbeat_ms=50):
        pytest.skip("this libzmq does not have the hazard")
