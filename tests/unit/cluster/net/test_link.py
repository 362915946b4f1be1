"""One connection, and the work left to ZeroMQ while it is not polled."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from contextlib import closing

import pytest
import zmq

from tests.harness.cluster import wait_until
from tests.harness.ports import free_ports
from tiercluster.cluster.net import link as link_module
from tiercluster.cluster.net.curve_keys import CurveKeys
from tiercluster.cluster.net.link import RETRY_S, Link
from tiercluster.cluster.net.sockets import new_context

NOW = 100.0


@pytest.fixture
def address() -> str:
    """Where nobody listens."""
    return f"127.0.0.1:{free_ports(1)[0]}"


def has_failed(link: Link) -> bool:
    link.read_monitor(NOW)
    return link.failed_at is not None


@pytest.fixture
def lost(address: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    """Polled at NOW, when its first attempt failed; ZeroMQ will not retry for a long time."""
    monkeypatch.setattr(link_module, "RECONNECT_MS", link_module.MAX_RECONNECT_MS)
    with new_context() as context:
        made = Link(context, address, None)
        try:
            wait_until(lambda: has_failed(made), "the first attempt has failed")
            yield made
        finally:
            made.close()


@pytest.mark.parametrize("idle_s", [RETRY_S, 86_400.0])
def test_a_member_that_is_back_is_found_when_the_monitor_is_read(
    lost: Link, address: str, idle_s: float
) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as member:
        member.bind(f"tcp://{address}")
        assert not lost.is_up

        def is_up() -> bool:
            lost.read_monitor(NOW + idle_s)
            return lost.is_up

        wait_until(is_up, "connected")


def test_old_failures_in_an_unread_monitor_are_ignored(lost: Link) -> None:
    lost.read_monitor(NOW + 0.1)
    assert lost.failed_at == NOW
    lost.read_monitor(NOW + 86_400.0)
    assert lost.failed_at is None


def test_an_attempt_that_we_end_ourselves_has_not_failed() -> None:
    """Clients take new keys while they connect; on a busy host with all nodes at once."""
    public, secret = zmq.curve_keypair()
    with new_context() as context, socket.create_server(("127.0.0.1", 0), backlog=0) as busy:
        port = busy.getsockname()[1]
        with (
            socket.create_connection(("127.0.0.1", port)),  # the queue is full: others wait
            closing(Link(context, f"127.0.0.1:{port}", None)) as made,
        ):
            time.sleep(0.05)  # it has begun, of which there is no event
            made.use_keys(CurveKeys(public, secret, public))
            wait_until(lambda: made.read_monitor(NOW), "the first attempt has ended")
            assert made.failed_at is None


def test_an_idle_connection_is_tried_a_few_times_an_hour_and_not_each_half_second() -> None:
    with new_context() as context:
        made = Link(context, "127.0.0.1:1", None)
        assert made.socket.getsockopt(zmq.RECONNECT_IVL_MAX) >= 600_000
        made.close()


def test_a_link_follows_a_name_to_its_new_address(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    leads_to = list[str]()
    monkeypatch.setattr(link_module.NAMES, "endpoints", lambda _: tuple(leads_to))
    monkeypatch.setattr(link_module.NAMES, "is_resolving", lambda _: not leads_to)
    with new_context() as context, context.socket(zmq.ROUTER) as member:
        member.bind(f"tcp://{address}")
        made = Link(context, "n1.cache:7701", None)
        assert made.is_searching
        made.read_monitor(NOW)
        assert made.failed_at is None
        leads_to.append(f"127.0.0.1:{free_ports(1)[0]}")  # where it was
        wait_until(lambda: has_failed(made), "the first attempt has failed")
        assert not made.is_up
        leads_to[:] = [address]

        def is_up() -> bool:
            made.read_monitor(NOW)
            return made.is_up

        wait_until(is_up, "connected")
        made.close()


def test_a_member_that_the_map_shows_back_is_dialled_at_once(lost: Link, address: str) -> None:
    with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))) as server:
        server.settimeout(30.0)
        lost.redial()
        server.accept()[0].close()
