"""The channels that carry parts (`cluster/large/channels.py`), and the threads that block on them.

A thread is a generator that yields how long it sleeps. A channel loses and reorders nothing; it
carries nothing while its path is cut, and breaks when the process at its other end is gone.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable
from typing import Any, cast

from tiercluster.cluster.large.channels import Channel, NotOpened, Timeouts
from tiercluster.cluster.large.tickets import MAGIC, ChannelTicket
from tiercluster.cluster.large.transfer import PartTransfer

from .loop import Loop
from .network import Host, Network

type Thread[T] = Generator[float, None, T]

MIN_POLL_S = 0.001
MAX_POLL_S = 0.03
_HUNG_UP = b""


def run_thread(loop: Loop, thread: Thread[None], is_running: Callable[[], bool]) -> None:
    """Run it until it returns or is closed. It stands still while its process does."""
    has_ended = cast(Any, thread).gi_frame is None
    sleep_s = next(thread, None) if has_ended or is_running() else MAX_POLL_S
    if sleep_s is not None:
        loop.after(sleep_s, run_thread, loop, thread, is_running)


class End:
    """One end of a channel."""

    def __init__(self, network: Network, host: Host) -> None:
        self._network = network
        self._host = host
        self._boot = host.boot
        self._inbox: deque[tuple[float, bytes]] = deque()  # with the times of arrival
        self._is_closed = False
        self.other = self
        self.name = b""
        self.has_had_notice = False
        self._noticed_at = 0.0

    def notify(self) -> None:
        """Send a notice, which restarts the other end's timeout."""
        if not self._is_closed and self._network.is_free(self._host, self.other._host):
            self.other._noticed_at = self._network.loop.now
            self.other.has_had_notice = True

    def send(self, data: bytes) -> None:
        if self._is_closed:
            raise BrokenPipeError
        delay_s = self._network.delay(self._host.name, self.other._host.name)
        self.other._inbox.append((self._network.loop.now + delay_s, data))

    def close(self) -> None:
        if not self._is_closed:
            self.send(_HUNG_UP)
            self._is_closed = True

    def receive(self, idle_s: float) -> Thread[bytes]:
        """Wait for the next bytes from the other end, or raise OSError."""
        loop = self._network.loop
        peer = self.other._host
        began = loop.now
        while not self._is_closed:
            if self._network.is_free(self._host, peer):
                if not peer.is_up or peer.boot != self.other._boot:
                    break
                if self._inbox and self._inbox[0][0] <= loop.now:
                    if self._inbox[0][1] == _HUNG_UP:
                        break
                    return self._inbox.popleft()[1]
            if loop.now >= max(began, self._noticed_at) + idle_s:
                raise TimeoutError("timed out")
            yield min(MIN_POLL_S + (loop.now - began) / 2, MAX_POLL_S)
        raise ConnectionResetError("the other side has hung up")


def connect(
    network: Network,
    host: Host,
    address: str,
    ticket: ChannelTicket,
    timeouts: Timeouts,
    idle: End | None,
) -> Thread[End]:
    """Begin a transfer and return the caller's end, or raise `NotOpened`."""
    ours = idle or (yield from _open(network, host, address, ticket))
    if ours._host is not host:  # the clients of a world share their idle channels
        ours.close()
    try:
        ours.send(ticket.secret)
        yield from ours.receive(timeouts.opening_s)
    except OSError as error:
        ours.close()
        raise NotOpened(str(error)) from error
    ours.name = ticket.secret
    ours.has_had_notice = False
    return ours


def _open(network: Network, host: Host, address: str, ticket: ChannelTicket) -> Thread[End]:
    server: Any = network.servers.get(address)
    if server is None:
        raise NotOpened("nothing listens at this address")
    ours = End(network, host)
    theirs = End(network, server)
    ours.other = theirs
    theirs.other = ours
    yield network.round_trip(host, server)
    if server.channels == "refused":
        theirs.close()
    elif server.channels == "open" and server.is_up and network.is_free(host, server):
        server.shard.channel_arrived(ticket.number, theirs)
    return ours


class _WouldBlock(Exception):
    pass


class _ClientChannel:
    """A `Channel` for work that is called again whenever it would block.

    A download then goes on where it was; an upload has sent everything in its first call.
    """

    def __init__(self, end: End) -> None:
        self._end = end
        self.received = bytearray()
        self.has_blocked = False
        self.moved_bytes = 0

    def send(self, data: bytes | memoryview) -> None:
        if data and not self.has_blocked:
            self._end.send(bytes(data))
            self.moved_bytes += len(data)

    def receive(self, into: memoryview) -> None:
        if len(self.received) < len(into):
            self.has_blocked = True
            raise _WouldBlock
        size_bytes = len(into)
        into[:] = self.received[:size_bytes]
        self.received = self.received[size_bytes:]
        self.moved_bytes += len(into)

    receive_piece = receive

    def store(self, views: Iterable[memoryview]) -> None:
        for view in views:
            self.send(view)
        self.receive(found := memoryview(bytearray(len(MAGIC))))
        assert found == MAGIC


def run_job(network: Network, client: Host, job: PartTransfer) -> Thread[None]:
    """Run a transfer as `PartTransfer.run` does, over a simulated channel."""
    idle = cast("End | None", job.reused)
    try:
        end = yield from connect(network, client, job.address, job.ticket, job.timeouts, idle)
    except NotOpened as error:
        job.error = error
        return
    channel = _ClientChannel(end)
    try:
        while _blocks(job, channel):
            channel.received += yield from end.receive(job.timeouts.idle_s + job.timeouts.slack_s)
    except OSError as error:
        job.error = error.with_traceback(None)
        end.close()
    job.moved_bytes = channel.moved_bytes
    job.channel = cast(Channel, end)


def _blocks(job: PartTransfer, channel: _ClientChannel) -> bool:
    try:
        job.work(cast(Channel, channel))
    except _WouldBlock:
        return True
    return False
