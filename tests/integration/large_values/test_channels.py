"""The way of a large value's bytes on real nodes, with and without credentials."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from math import inf
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock, patch

import pytest

from tests.harness.cluster import ClusterUnderTest, wait_until, with_keys
from tests.harness.process import WAIT_TIMEOUT_S, python_output
from tiercluster import AsyncClient, Client
from tiercluster.cluster.large import channels, transfer
from tiercluster.cluster.large.channels import Channel, NotOpened, Timeouts, connect
from tiercluster.cluster.large.tickets import MAGIC, ChannelTicket, read_ticket
from tiercluster.cluster.protocol import round_trip
from tiercluster.node.common.cold_messages import MAX_TRANSFERS
from tiercluster.node.store.parts.service import TICKET_LIFETIME_S

MIB = 2**20
SIZES = {"cold": "1GiB"}
# A failover on a busy machine would move parts, and the tests count bytes.
PATIENT = {
    "TIERCLUSTER_DETECTOR_HEARTBEAT_S": "0.3",
    "TIERCLUSTER_DETECTOR_STALL_S": "3",
    "TIERCLUSTER_DETECTOR_LEASE_S": "4",
    "TIERCLUSTER_DETECTOR_QUORUM_GRACE_S": "4",
    "TIERCLUSTER_DETECTOR_DOWN_AFTER_S": "5",
}

pytestmark = pytest.mark.slow


class Site:
    """Three nodes. ``value`` has one part."""

    def __init__(self, cluster: ClusterUnderTest, credentials: Path | None) -> None:
        self.cluster, self.credentials = cluster, credentials
        self.value = Random(1).randbytes(9 * MIB + 1)

    def client(self, **options: Any) -> Client:
        return self.cluster.client(credentials=self.credentials, **options)

    def counters(self) -> Counter[str]:
        with self.cluster.admin(timeout_s=WAIT_TIMEOUT_S) as admin:
            statuses = [admin.status_of(self.cluster.address(node)) for node in self.cluster.ids]
        return sum((Counter(dict(status.counters)) for status in statuses if status), Counter())

    def moved(self, before: Counter[str], total: int) -> tuple[int, int]:
        """The bytes that went around the shards and through them, once so many are counted."""

        def both() -> tuple[int, int]:
            new = self.counters() - before
            return new["part_bytes_direct"], new["part_bytes_relayed"]

        wait_until(lambda: sum(both()) >= total, "the bytes are counted")
        return both()

    def files(self, key: str, node: str = "") -> list[Path]:
        nodes = [node] if node else self.cluster.ids
        paths = [path for node in nodes for path in self.cluster.data(node).glob("cold/*.part")]
        return [path for path in paths if key.encode() in _trailer(path)]


def _trailer(path: Path) -> bytes:
    with suppress(OSError), path.open("rb") as file:
        file.seek(-100, os.SEEK_END)
        return file.read()
    return b""


@pytest.fixture(scope="module", params=["plain", "tls"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Any:
    directory, is_plain = tmp_path_factory.mktemp("channels"), request.param == "plain"
    start = ClusterUnderTest if is_plain else with_keys
    with start(directory, sizes=SIZES, env=PATIENT) as cluster:
        cluster.wait_until_stable()
        yield Site(cluster, None if is_plain else directory / "keys")


@pytest.fixture
def cache(site: Site, namespace: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Yield a client with the value under "k" that takes no busy node for failing or distant."""
    monkeypatch.setattr(round_trip, "LAN_S", WAIT_TIMEOUT_S)  # a distant node's part is relayed
    monkeypatch.setattr(channels, "MAX_OPENING_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(transfer, "MAX_FIRST_TRY_S", WAIT_TIMEOUT_S)
    assert site.cluster.order("status", "--wait", f"--timeout={WAIT_TIMEOUT_S}").code == 0
    with site.client(namespace=namespace) as client:
        assert client.set("k", site.value)
        idle_channels(client).expire(inf)
        yield client
        client.clear()


def idle_channels(cache: Any) -> Any:
    return cache._store.access.channels  # noqa: SLF001


def unused_ticket(cache: Client) -> tuple[str, ChannelTicket]:
    """The address and the ticket with which a read was about to begin."""
    with patch.object(transfer, "connect", Mock(side_effect=EOFError)) as held, suppress(EOFError):
        cache.get("k")
    return held.call_args.args[:2]


def opens(address: str, ticket: ChannelTicket) -> bool:
    with suppress(NotOpened), closing(connect(address, ticket, Timeouts(WAIT_TIMEOUT_S))):
        return True
    return False


def test_the_bytes_go_around_the_shard(site: Site, cache: Client) -> None:
    before, value = site.counters(), site.value * 4
    assert (cache.set("two parts", value), cache.get("two parts") == value) == (True, True)
    assert site.moved(before, 3 * len(value)) == (3 * len(value), 0)


@pytest.mark.linux
@pytest.mark.parametrize("late", ["its answers", "one channel"])
def test_they_also_go_around_a_near_shard_that_is_late(
    site: Site, cache: Client, late: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect_or_time_out(*arguments: Any, **options: Any) -> Channel:
        if timeouts:
            raise NotOpened from timeouts.pop()
        return connect(*arguments, **options)

    def are_near() -> bool:
        cache.get_many(map(str, range(100)))
        return all(link.path.is_near for link in links)

    links = [link for session in cache._store._sessions() for link in session.members]  # noqa: SLF001
    wait_until(are_near, "the direct connections are open")
    timeouts = [TimeoutError()] if late == "one channel" else []
    monkeypatch.setattr(transfer, "connect", connect_or_time_out)
    if late == "its answers":
        monkeypatch.setattr(round_trip, "LAN_S", 0.0)
        for link in links:
            link.measure(0.2)
    before = site.counters()
    assert cache.get("k") == site.value
    assert site.moved(before, len(site.value)) == (len(site.value), 0)


@pytest.mark.parametrize("event", ["a reset", "silence"])
def test_a_write_on_lost_channels_opens_new_ones_and_blames_no_node(
    site: Site, cache: Client, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cache.set("k", site.value)
    lost = list(idle_channels(cache)._idle)  # noqa: SLF001
    failures = Mock()
    monkeypatch.setattr(transfer.Transfer, "note_failure", failures)
    monkeypatch.setattr(channels, "MAX_OPENING_S", 2.0)
    monkeypatch.setattr(transfer, "MAX_FIRST_TRY_S", 2.0)

    with ExitStack() as sockets:
        for channel in lost:
            if event == "a reset":
                channel.interrupt()
            else:
                sockets.enter_context(channel._socket)  # noqa: SLF001
                channel._socket, _ = map(sockets.enter_context, tcp_pair())  # noqa: SLF001
        assert cache.set("k", site.value[::-1])

    assert lost
    assert set(lost).isdisjoint(idle_channels(cache)._idle)  # noqa: SLF001
    failures.assert_not_called()
    assert cache.get("k") == site.value[::-1]


def tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return socket.create_connection(listener.getsockname()), listener.accept()[0]


@pytest.mark.parametrize("event", ["nothing", "a reset", "silence", "a fork"])
def test_a_channel_is_used_again_unless_it_was_lost(
    site: Site, cache: Client, event: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cache.get("k") == site.value
    (first,) = idle_channels(cache)._idle  # noqa: SLF001
    ours, silent = socket.socketpair()
    if event == "a reset":
        first.interrupt()
    elif event == "silence":
        monkeypatch.setattr(channels, "MAX_OPENING_S", 2.0)
        first._socket, ours = ours, first._socket  # noqa: SLF001
    elif event == "a fork":
        monkeypatch.setattr(transfer, "process", lambda: (0, 0))
    with ours, silent:
        assert cache.get("k") == site.value
    *_, last = idle_channels(cache)._idle  # noqa: SLF001
    assert (last is first) == (event == "nothing")


def test_closing_a_client_closes_its_channels(site: Site, cache: Client, namespace: str) -> None:
    with site.client(namespace=namespace, timeout=WAIT_TIMEOUT_S + 1) as other:
        assert other.get("k") == site.value
        (channel,) = idle_channels(other)._idle  # noqa: SLF001
    assert channel._socket.fileno() == -1  # noqa: SLF001


@pytest.mark.parametrize("firewall", ["refuses", "is silent"])
def test_they_go_through_it_while_the_direct_port_cannot_be_reached(
    site: Site, cache: Client, firewall: str
) -> None:
    before, value = site.counters(), site.value
    with socket.socket() as wall, pytest.MonkeyPatch.context() as patches:
        wall.bind(("127.0.0.1", 0))
        if firewall == "is silent":
            wall.listen()
        port = wall.getsockname()[1]
        patches.setattr(channels, "MAX_OPENING_S", 0.1)
        patches.setattr(transfer, "read_ticket", lambda its: read_ticket(its)._replace(port=port))
        assert (cache.set("j", value), cache.get("j") == value) == (True, True)
        assert site.moved(before, 3 * len(value)) == (0, 3 * len(value))
    wait_until(lambda: cache.get("j") == value and site.moved(before, 0)[0] > 0, "a channel")


def test_a_ticket_opens_one_channel_for_its_holder_and_not_for_long(
    site: Site, cache: Client
) -> None:
    address, ticket = unused_ticket(cache)
    assert bool(ticket.fingerprint) == bool(site.credentials)
    assert not opens(address, ticket._replace(number=bytes(16)))
    assert (opens(address, ticket), opens(address, ticket)) == (True, False)
    address, second = unused_ticket(cache)
    assert not opens(address, second._replace(secret=ticket.secret))
    late = unused_ticket(cache)
    time.sleep(TICKET_LIFETIME_S)
    assert not opens(*late)


def test_tickets_that_are_never_used_only_delay_a_read(site: Site, cache: Client) -> None:
    tickets = [unused_ticket(cache) for _ in range(MAX_TRANSFERS)]
    assert cache.get("k") == site.value
    for address, ticket in tickets:  # or the node would still be busy in the next tests
        opens(address, ticket)


@pytest.mark.linux
def test_channels_that_are_broken_off_cost_no_descriptor_and_no_tier(
    site: Site, cache: Client
) -> None:
    def descriptors() -> int:
        pids = [str(process.pid) for process in site.cluster.processes.values()]
        lists = [path for pid in pids for path in Path("/proc", pid).glob("task/*/children")]
        pids += [child for path in lists for child in path.read_text().split()]
        return sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)

    before, rounds = descriptors(), MAX_TRANSFERS + 1
    for number in range(rounds):
        assert opens(*unused_ticket(cache))
        _, ticket = unused_ticket(cache)
        with socket.create_connection(("127.0.0.1", ticket.port)) as connection:
            connection.sendall((MAGIC + ticket.number + b"x" * rounds)[:number])
    wait_until(lambda: descriptors() < before + rounds // 4, "they are closed")
    assert set(site.cluster.states().values()) == {"UP"}


def test_a_read_goes_on_at_the_replica_from_the_damaged_piece_and_the_copy_is_replaced(
    site: Site, cache: Client, namespace: str
) -> None:
    address, _ = unused_ticket(cache)
    (node,) = [node_id for node_id in site.cluster.ids if site.cluster.address(node_id) == address]
    (path,), before = site.files(namespace, node), site.counters()
    good = path.read_bytes()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"damage", 6 * MIB + 5)
    with patch.object(
        transfer.PartTransfer, "run", autospec=True, side_effect=transfer.PartTransfer.run
    ) as run:
        assert cache.get("k") == site.value
    moved = [(call.args[0].node == node, call.args[0].moved_bytes) for call in run.call_args_list]
    assert moved == [(True, 6 * MIB), (False, 3 * MIB + 1)]
    wait_until(lambda: (site.counters() - before)["parts_copied"] > 0, "it is copied")
    new = site.counters() - before
    assert (path.read_bytes() == good, new["parts_lost"], new["part_bytes_relayed"]) == (True, 1, 0)


@contextmanager
def crawling(*addresses: str) -> Iterator[list[transfer.PartTransfer]]:
    """Let these nodes deliver two pieces and then only notices; yield the jobs that are run."""
    jobs: list[transfer.PartTransfer] = []
    run, receive_piece = transfer.PartTransfer.run, Channel.receive_piece

    def run_and_record(job: transfer.PartTransfer) -> None:
        jobs.append(job)
        run(job)

    def receive_or_wait(channel: Channel, into: memoryview) -> None:
        job = next(job for job in reversed(jobs) if job.channel is channel)
        if job.address in addresses and job.bytes_so_far >= 2 * MIB:
            wait_until(lambda: job.is_abandoned, "the client gives up")
            raise ConnectionResetError
        receive_piece(channel, into)

    with (
        patch.object(transfer.PartTransfer, "run", run_and_record),
        patch.object(Channel, "receive_piece", receive_or_wait),
    ):
        yield jobs


def test_a_read_leaves_a_crawling_holder_and_the_next_read_avoids_it(
    site: Site, cache: Client
) -> None:
    slow, _ = unused_ticket(cache)
    with crawling(slow) as jobs:
        assert cache.get("k") == cache.get("k") == site.value
    moved = [(job.address == slow, job.moved_bytes) for job in jobs]
    assert moved[:3] == [(True, 2 * MIB), (False, 7 * MIB + 1), (False, 9 * MIB + 1)]


@pytest.mark.parametrize("is_async", [False, True])
def test_with_on_error_miss_a_read_that_crawls_everywhere_is_a_miss(
    site: Site, cache: Client, namespace: str, is_async: bool
) -> None:
    options: Any = {"namespace": namespace, "timeout": 0.5, "on_error": "miss"}

    async def read_async() -> Any:
        addresses = site.cluster.addresses
        async with AsyncClient(addresses, credentials=site.credentials, **options) as client:
            return await client.get("k")

    with crawling(*map(site.cluster.address, site.cluster.ids)) as jobs:
        if is_async:
            assert asyncio.run(read_async()) is None
        else:
            with site.client(**options) as client:
                assert client.get("k") is None
    assert all(job.is_abandoned for job in jobs)


@pytest.mark.parametrize("call", ["get", "set"])
def test_a_cancelled_call_blocks_no_other_and_leaves_the_old_value(
    site: Site, cache: Client, namespace: str, call: str
) -> None:
    begun, cancelled = threading.Event(), threading.Event()
    name = "receive" if call == "get" else "send"
    real = getattr(Channel, name)

    def stalling(channel: Channel, data: memoryview) -> None:
        if len(data) >= MIB:
            begun.set()
            assert cancelled.wait(WAIT_TIMEOUT_S)
        real(channel, data)

    async def cancel() -> None:
        options: Any = {"credentials": site.credentials, "timeout": WAIT_TIMEOUT_S}
        async with AsyncClient(site.cluster.addresses, namespace=namespace, **options) as client:
            task = asyncio.create_task(
                client.get("k") if call == "get" else client.set("k", site.value[::-1])
            )
            assert await asyncio.to_thread(begun.wait, WAIT_TIMEOUT_S)
            task.cancel()
            await asyncio.wait([task])
            assert (task.cancelled(), await client.exists("k")) == (True, True)
            cancelled.set()

    with patch.object(Channel, name, stalling):
        asyncio.run(cancel())
    assert cache.get("k") == site.value
    wait_until(lambda: len(site.files(namespace)) == 2, "only the old value has files")


GEVENT = """
from gevent import monkey
monkey.patch_all()
import os, sys
import gevent
from tiercluster import Client

def use(key):
    value = os.urandom(2**20 + 1) * 33
    return cache.set(key, value, 120) and cache.get(key) == value

with Client(sys.argv[1], credentials=sys.argv[2] or None, timeout=120) as cache:
    print(*[greenlet.get() for greenlet in [gevent.spawn(use, key) for key in "ab"]])
"""


def test_greenlets_use_channels(site: Site) -> None:
    pytest.importorskip("gevent")
    before = site.counters()
    output = python_output("-c", GEVENT, site.cluster.addresses, site.credentials or "")
    assert (output, site.moved(before, 0)[0] > 0) == ("True True\n", True)
