"""The link from a client to one member.

A link has a DEALER socket, its monitor, an estimate of the member's clock, and a direct connection
(`direct`) if the member offers one.

    DOWN --connected--> UP --answered the greeting--> READY
      ^------------------+-------lost-------------------+

ZeroMQ queues what it cannot send and delivers it late. So nothing is sent unless connected
(IMMEDIATE), the send queue is short, and a silent peer counts as lost (`pulse`).
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import time
import weakref
from collections.abc import Iterable, Iterator
from itertools import count
from typing import TYPE_CHECKING

import zmq

from tiercluster.cluster.protocol.codec import decode_reply
from tiercluster.cluster.protocol.framing import LARGE_BYTES
from tiercluster.cluster.protocol.messages import MAX_BODY_BYTES, Kind, Reply
from tiercluster.cluster.protocol.round_trip import RoundTrip
from tiercluster.common.credentials import HOW_TO_GET
from tiercluster.common.names import NAMES
from tiercluster.errors import ErrorCause, TierclusterError, Unauthorized, Unavailable
from tiercluster.operations.operations import NEAR, Path
from tiercluster.platforms.polling import wait_for_descriptors
from tiercluster.platforms.sockets import ZMQ_CONNECTION_RESET

from .curve_keys import CurveKeys
from .direct import QUICK_WAIT_MS, ConnectDirect, Direct, DirectEndpoint
from .pulse import Phase, Pulse, path_to
from .sockets import (
    CONNECT_TIMEOUT_MS,
    NOBLOCK,
    Context,
    Socket,
    attach_monitor,
    is_readable,
    monitor_events,
    receive_frames,
    try_send,
)
from .window import Window

if TYPE_CHECKING:
    from .socks import Forwarder

SWITCH_S = 0.5  # how long one IP address of a host name is tried, if it does not answer
RETRY_S = 1.0
DIRECT_AGAIN_S = 10.0  # between two attempts to open a direct connection
EVENTS_LOST_S = 0.5  # the longest single wait on links, in case a wake-up event was lost
QUICK_S = 0.25  # a write that arrives within this time needs no special care
_DAY_S = 86_400.0
_EPOCHS = count(1)  # shared by all links, because a member may move from one link to another

# The ZeroMQ socket.
SEND_QUEUE = 100  # messages
HEARTBEAT_MS = 100
LONGEST_MESSAGE_MS = 300_000  # either side hangs up if no whole message has come for so long
HANDSHAKE_MS = 10_000
FRAME_BYTES = 48  # the most overhead per frame on the wire, including encryption
RECONNECT_MS = 20
MAX_RECONNECT_MS = 600_000  # if nobody reads the monitor; otherwise we retry every RETRY_S

# The events of its monitor.
# These two are caused by a wrong server key, but also by a member that dies during the handshake.
OTHER_KEY = {zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL}
DOUBTFUL = {zmq.EVENT_HANDSHAKE_FAILED_AUTH, *OTHER_KEY}
SLOW = 0  # a handshake that took longer than HANDSHAKE_MS; not an event of ZeroMQ
WATCHED = (
    zmq.EVENT_CONNECT_DELAYED
    | zmq.EVENT_CONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_CLOSED = {errno.EPIPE, ZMQ_CONNECTION_RESET}  # by the other side


class Link:
    """The connection to one member.

    Attributes:
        forwarder: Tunnels the connection through the SOCKS5 proxy at ``proxy``, if one is given.
        node: The member's id; empty while unknown.
        cluster: The identity of the cluster that has answered on this connection; None before that.
        epoch: Changes with each new connection; 0 before the first.
        is_up: ZeroMQ's handshake has succeeded. The link `is_ready` once the member has answered.
        failed_at: When the last attempt to connect failed; 0 after a success.
        refusal: Why the member cannot be used, judging by its answers.
        quick_bytes: A write smaller than this is expected to arrive within QUICK_S, and needs no
            reservation if it is the only one.
        unreserved_bytes: The large writes that may be under way without a reservation.
    """

    __slots__ = (
        "__weakref__",
        "_direct_at",
        "_has_reason",
        "_keys",
        "_keys_in_doubt",
        "_monitor_read_at",
        "_retry_at",
        "_server_key",
        "_switch_at",
        "_wrong_keys",
        "address",
        "cluster",
        "direct",
        "endpoint",
        "epoch",
        "failed_at",
        "forwarder",
        "greeted_at",
        "has_sent",
        "is_closed",
        "is_key_refused",
        "is_up",
        "monitor",
        "node",
        "offer",
        "offset_ms",
        "path",
        "pulse",
        "quick_bytes",
        "refusal",
        "round_trip",
        "silent_since",
        "socket",
        "unreserved_bytes",
        "window",
    )

    def __init__(
        self, context: Context, address: str, keys: CurveKeys | None, proxy: str = ""
    ) -> None:
        self.address = address
        self.forwarder = _forwarder(self, proxy) if proxy else None
        self.round_trip = RoundTrip()
        self.pulse = Pulse(self.round_trip, path_to(proxy or address))
        self.window = Window()
        self.path = NEAR
        self.quick_bytes: float = LARGE_BYTES
        self.unreserved_bytes: float = math.inf
        self._keys = keys
        self._server_key = 0  # index of the server key that we expect
        self._keys_in_doubt = False
        self._wrong_keys = 0  # wrong server keys since the last success
        self.endpoint = ""  # the IP address and port that is dialled; empty while unresolved
        self._switch_at = 0.0  # when another IP address may be tried
        self._has_reason = False  # the monitor gave a reason for the last failure
        self._monitor_read_at = math.inf  # when the monitor was read last
        self._retry_at = 0.0  # when we reconnect ourselves; 0: nothing has failed
        self.node = ""
        self.cluster: tuple[str, str] | None = None
        self.epoch = 0
        self.is_up = False
        self.is_closed = False
        self.is_key_refused = False  # the latest events show a key mismatch
        self.failed_at = 0.0
        self.refusal: TierclusterError | None = None
        self.greeted_at = 0.0  # when we last sent a HELLO; 0 if none on this connection
        self.offset_ms: float | None = None  # the member's clock minus ours, None: unknown
        self.silent_since = 0.0  # time of the first unanswered request, 0: none
        self.offer: DirectEndpoint | None = None  # of a direct connection; void after a disconnect
        self.direct: Direct | None = None
        self._direct_at = 0.0  # the earliest time for the next direct connection
        self.has_sent = False  # over ZeroMQ, since `is_readable` was last checked
        self.socket: Socket = context.socket(zmq.DEALER)
        self.monitor: Socket = context.socket(zmq.PAIR)
        try:
            _tune(self.socket)
            attach_monitor(self.socket, self.monitor, WATCHED)
            self._connect()
        except BaseException:
            self.close()
            raise

    def _connect(self) -> None:
        """Connect, to the previous endpoint if the name still resolves to it."""
        known = self._endpoints()
        if known and self.endpoint not in known:
            self.endpoint = known[0]
        if not self.endpoint:
            return
        self._set_keys()
        self.socket.setsockopt(zmq.IPV6, self.endpoint.startswith("["))
        self.socket.setsockopt(
            zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS + int(1000 * self.path.slack_s)
        )
        self.socket.connect(f"tcp://{self.endpoint}")

    def _endpoints(self) -> tuple[str, ...]:
        """Return the IP endpoints to dial: only the local forwarder's if there is a proxy."""
        return (self.forwarder.endpoint,) if self.forwarder else NAMES.endpoints(self.address)

    def _disconnect(self) -> None:
        self._lost()
        with contextlib.suppress(zmq.ZMQError):  # there is no connection to close
            self.socket.disconnect(f"tcp://{self.endpoint}")

    def expect(self, node: str) -> None:
        """Assume that this member has the link's address, unless a node there has given its id.

        A map has two members at one address if one has taken it over while the other is away.
        """
        if self.cluster is None:
            self.node = node

    @property
    def is_searching(self) -> bool:
        """Whether the node's host name is being looked up, and has never resolved before."""
        return not self.endpoint and NAMES.is_resolving(self.address)

    @property
    def is_ready(self) -> bool:
        return self.offset_ms is not None

    @property
    def objection(self) -> str:
        """Why a reachable peer rejects us; empty if no peer is known to be listening."""
        if self.is_up or not self._keys_in_doubt or (self.forwarder and self.forwarder.error):
            return ""
        if self._keys is None:
            return (
                "requires credentials, and this client was given none (set "
                f"TIERCLUSTER_CREDENTIALS to the token from {HOW_TO_GET})"
            )
        return "rejects these credentials (if it needs none, unset TIERCLUSTER_CREDENTIALS)"

    @property
    def objection_cause(self) -> ErrorCause:
        """The cause that goes with `objection`, if there is one."""
        if self._keys is None:
            return ErrorCause.CREDENTIALS_REQUIRED
        return ErrorCause.CREDENTIALS_REJECTED

    # --- keys -----------------------------------------------------------------------------------

    def use_keys(self, keys: CurveKeys) -> None:
        """Reconnect with these keys. Pending requests are lost with the old connection."""
        self._keys = keys
        self._server_key = 0
        self._wrong_keys = 0
        self.refusal = None
        self.failed_at = 0.0
        self._reconnect()

    def _try_other_key(self) -> bool:
        """Reconnect expecting another of the cluster's keys, as is needed during a rotation.

        Returns:
            False once all keys were tried twice. Once is not enough, because a reported failure may
            belong to the connection that was just closed.
        """
        if self._keys is None or not self._keys.others:
            return False
        self._server_key += 1
        self._wrong_keys += 1
        self._reconnect()
        return self._wrong_keys <= 2 * len(self._keys.others)

    def _try_other_address(self, now: float) -> bool:
        """Switch to another IP address, if the host name has several or has moved.

        Returns:
            False if there is no other address, or the last switch was less than SWITCH_S ago.
        """
        known = self._endpoints()
        if self.endpoint in known:
            if len(known) < 2 or now < self._switch_at:
                return False
            self._disconnect()
            self.endpoint = known[(known.index(self.endpoint) + 1) % len(known)]
        self._switch_at = now + SWITCH_S
        self._reconnect()
        return True

    def reconnect_later(self, now: float) -> None:
        """Disconnect from a wrong node, then resolve the name and reconnect after RETRY_S."""
        self._disconnect()
        self.failed_at = now
        self._retry_at = now + RETRY_S

    def redial(self) -> None:
        """Reconnect at once to a member that is known to be back, without waiting for RETRY_S."""
        if not self.is_up and self.refusal is None:
            self.failed_at = self._retry_at = 0.0
            self._reconnect()

    def _reconnect(self) -> None:
        self._disconnect()
        self._connect()

    def _set_keys(self) -> None:
        keys = self._keys
        if keys is None:
            return
        servers = (keys.server, *keys.others)
        self.socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
        self.socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
        self.socket.setsockopt(zmq.CURVE_SERVERKEY, servers[self._server_key % len(servers)])

    # --- what happens to the connection ---------------------------------------------------------

    def read_monitor(self, now: float) -> bool:
        """Process the events of the connection; True if there were any."""
        events = list(_events(self.monitor)) if is_readable(self.monitor) else []
        for event, value in events:
            if event == zmq.EVENT_CONNECT_DELAYED:
                self.pulse.dialled(now)
            elif event == zmq.EVENT_CONNECTED:
                self.pulse.connected(value, now)
            else:
                self._note(event, now)
        seen = [event for event, _ in events]
        keys_in_doubt = not self.is_up and not DOUBTFUL.isdisjoint(seen)
        self.is_key_refused = keys_in_doubt and self._keys is not None
        # Switch keys only once per batch of events: all its failures belong to the same key.
        if not self.is_up and not OTHER_KEY.isdisjoint(seen) and self._try_other_key():
            self.failed_at = 0.0
        if not self.endpoint:
            self._connect_if_resolved(now)
        elif self.failed_at == now and self.refusal is None and self._try_other_address(now):
            self.failed_at = 0.0
        self._retry(now)
        return self._feel_pulse(now) or bool(seen)

    def _feel_pulse(self, now: float) -> bool:
        """Reconnect if a lack of traffic shows the connection to be dead; return True if so."""
        pulse = self.pulse
        is_due = pulse.phase is not Phase.IDLE and pulse.is_look_due(now)
        is_dead = is_due and pulse.look(now, has_message=is_readable(self.socket))
        self._update_path()
        if is_dead:
            self._reconnect()
        return is_dead

    def _update_path(self) -> None:
        endpoint = "" if self.forwarder else self.endpoint
        # The near end of a tunnel has a short round trip too, but usually no direct port.
        is_near = self.pulse.is_near and self.direct is not None and self.direct.is_ready
        if self.path != (endpoint, self.round_trip.slack_s, is_near):
            self.path = Path(endpoint, self.round_trip.slack_s, is_near)

    def measure(self, seconds: float) -> None:
        """Update the round-trip estimate with the duration of a small request."""
        self.round_trip.measure(seconds)
        self._update_path()

    def note_write(self, size_bytes: int, seconds: float) -> None:
        """Update the estimate of how many bytes this link can send within QUICK_S.

        The arguments are the size and the duration of a large write that was just answered.
        """
        if seconds < QUICK_S:
            quick_bytes = max(self.quick_bytes, size_bytes * QUICK_S / max(seconds, 0.001))
            self.quick_bytes = min(quick_bytes, self.unreserved_bytes)
        else:
            self.quick_bytes = LARGE_BYTES

    def limit_writes(self, unreserved_bytes: int | None) -> None:
        """Adopt the limit from the member's greeting; see `Welcome.unreserved_bytes`."""
        self.unreserved_bytes = math.inf if unreserved_bytes is None else unreserved_bytes
        self.quick_bytes = min(self.quick_bytes, self.unreserved_bytes)

    def _connect_if_resolved(self, now: float) -> None:
        """Connect once the name resolves; record a failure if it does not."""
        self._connect()
        if not self.endpoint and not self.is_searching:
            self.failed_at = now

    def _retry(self, now: float) -> None:
        """Reconnect every RETRY_S while the connection is down.

        ZeroMQ's own retries are set to back off, because its monitor queues the events of every
        attempt until they are read, perhaps days later. Failures that old are ignored.
        """
        is_old = now - self._monitor_read_at > RETRY_S
        self._monitor_read_at = now
        if self.is_up or not self.failed_at:
            return
        if is_old:
            self.failed_at = 0.0
        if self.pulse.phase is Phase.SHAKING:
            return
        pause_s = RETRY_S + self.round_trip.smoothed_s
        if is_old or 0 < self._retry_at <= now:
            self._reconnect()
            self._retry_at = now + pause_s
        self._retry_at = self._retry_at or now + pause_s

    def _note(self, event: int, now: float) -> None:
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self.is_up = True
            self.failed_at = 0.0
            self.greeted_at = 0.0
            self.refusal = None
            self._wrong_keys = 0
            self._retry_at = 0.0
            self._direct_at = 0.0
            self.epoch = next(_EPOCHS)
            self.pulse.opened(now)
        elif event == zmq.EVENT_CONNECT_RETRIED:
            self.pulse.closed()
            # Follows every failure. If no reason preceded it, nothing is listening there.
            if not self._has_reason:
                self.failed_at = now
                self._keys_in_doubt = False
            self._has_reason = False
            return
        elif event == zmq.EVENT_CLOSED:  # we may have given up this attempt ourselves
            self._has_reason = False
            return
        elif event == zmq.EVENT_DISCONNECTED:
            self._lost()
            self._endpoints()  # refresh the name now, in case the member has moved
        elif event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self.refusal = Unauthorized(f"{self.address} does not accept this client's credentials")
            self.failed_at = now
        elif event in OTHER_KEY:
            self.failed_at = now
            self._lost()
        if event != zmq.EVENT_DISCONNECTED:  # always preceded by the event with its cause
            self._keys_in_doubt = event in DOUBTFUL
        self._has_reason = event != zmq.EVENT_HANDSHAKE_SUCCEEDED

    def _lost(self) -> None:
        self.is_up = False
        self.offset_ms = None
        self.greeted_at = 0.0
        self.cluster = None
        self.offer = None
        self.silent_since = 0.0
        self.pulse.closed()

    # --- the direct connection --------------------------------------------------------------------

    def open_direct(self, connect: ConnectDirect, client: bytes, now: float) -> bool:
        """Start a faster TCP connection beside ZeroMQ's, and return whether it was started.

        The node must have offered one, and the last attempt must be DIRECT_AGAIN_S ago.

        None is opened behind a proxy, whose latency dwarfs the time that would be saved.
        """
        if self.offer is None or self.forwarder or now < self._direct_at:
            return False
        self._direct_at = now + DIRECT_AGAIN_S
        try:
            self.direct = Direct(connect(self.endpoint, self.offer.port), self.offer, client, now)
        except (OSError, ImportError):  # out of file descriptors, or a Python without `ssl`
            return False
        return True

    def close_direct(self) -> None:
        """Close the direct connection. If it was in use, pending requests will be resent."""
        direct, self.direct = self.direct, None
        if direct is not None:
            self.epoch = next(_EPOCHS) if direct.is_used else self.epoch
            direct.socket.close()

    # --- messages ---------------------------------------------------------------------------------

    def send(self, frames: list[bytes]) -> bool:
        """Send over ZeroMQ. False if there is no connection, or its queue is full."""
        self.has_sent = True
        return not self.is_closed and try_send(self.socket, frames)

    def send_request(self, frames: list[bytes]) -> Direct | Link | None:
        """Send a request, over the direct connection if possible.

        Returns:
            The connection whose `frames` will deliver the answer; None if nothing could be sent.
        """
        direct = self.direct
        if direct is not None and direct.is_ready and direct.send(frames):
            return direct
        return self if self.send(frames) else None

    def frames(self, waits: bool = True) -> list[bytes] | None:
        """Receive a ZeroMQ message, or return None. ``waits`` blocks for up to QUICK_WAIT_MS."""
        if not waits and not is_readable(self.socket):
            return None
        try:
            frames = receive_frames(self.socket, 0 if waits else NOBLOCK)
        except zmq.Again:
            return None
        self.pulse.read_bytes += sum(map(len, frames)) + FRAME_BYTES * len(frames)
        return frames

    def receive(self, now: float, *, only_directly: bool = False) -> Reply | None:
        """Return the next reply without blocking, or None; WireError if the reply is invalid."""
        if self.is_closed:
            return None
        direct = self.direct
        frames = direct.frames(waits=False) if direct is not None and direct.is_ready else None
        if frames is None and not only_directly:
            frames = self.frames(waits=False)
        if frames is None:
            return None
        before_ms = self.offset_ms
        reply = self.decode(frames, now)
        if reply.kind is Kind.RECEIVING:
            self.pulse.progressed(now)
            self.quick_bytes = LARGE_BYTES
        elif before_ms is not None and now < self.pulse.progress_at + QUICK_S:
            # A long message has delayed this reply, so its timestamp understates the member's
            # clock.
            self.offset_ms = max(before_ms, self.offset_ms or before_ms)
        return reply

    def decode(self, frames: list[bytes], now: float) -> Reply:
        """Decode a received message, and update the estimate of the member's clock from it.

        Raises:
            WireError: The message is invalid.
        """
        reply = decode_reply(frames)
        self.silent_since = 0.0
        self.refusal = None
        if self.is_up:
            self.offset_ms = reply.clock_ms - now * 1000
        return reply

    def stamp(self, deadline: float) -> int:
        """Convert our monotonic deadline to milliseconds on the member's clock.

        The result is early by the travel time of the member's last answer.
        """
        assert self.offset_ms is not None
        return max(int(self.offset_ms + deadline * 1000), 1)

    # --- for those who wait -----------------------------------------------------------------------

    def descriptors(self) -> list[int]:
        """Return the file descriptors to poll for reading. ZeroMQ's are edge-triggered."""
        direct = [self.direct.socket.fileno()] if self.direct is not None else []
        return [int(self.socket.get(zmq.FD)), int(self.monitor.get(zmq.FD)), *direct]

    def writers(self) -> list[int]:
        """Return the file descriptors that must also be polled for writing."""
        direct = self.direct
        return [direct.socket.fileno()] if direct is not None and direct.is_watched else []

    @property
    def is_readable(self) -> bool:
        """Whether a message or an event waits in ZeroMQ's queues."""
        self.has_sent = False
        return is_readable(self.socket) or is_readable(self.monitor)

    def close(self) -> None:
        self.is_closed = True
        if self.forwarder is not None:
            self.forwarder.stop_soon()
        if self.direct is not None:
            self.direct.socket.close()
        self._lost()
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close(0)


def _forwarder(link: Link, proxy: str) -> Forwarder:
    from .socks import Forwarder  # noqa: PLC0415 - few clients need it

    try:
        forwarder = Forwarder(proxy, link.address)
    except (OSError, RuntimeError) as error:
        raise Unavailable(f"cannot open a connection: {error}") from error
    weakref.finalize(link, forwarder.stop_soon).atexit = False
    return forwarder


def _tune(dealer: Socket) -> None:
    for option, value in (
        (zmq.LINGER, 0),
        (zmq.IMMEDIATE, 1),
        (zmq.SNDHWM, SEND_QUEUE),
        # No limit: we asked for everything that arrives. And libzmq 4.3.5 aborts the process if a
        # connection with a full queue is lost when a heartbeat is due.
        (zmq.RCVHWM, 0),
        (zmq.MAXMSGSIZE, MAX_BODY_BYTES),
        (zmq.RCVTIMEO, QUICK_WAIT_MS),
        (zmq.HEARTBEAT_IVL, HEARTBEAT_MS),
        (zmq.HEARTBEAT_TIMEOUT, LONGEST_MESSAGE_MS),
        (zmq.HEARTBEAT_TTL, LONGEST_MESSAGE_MS),
        (zmq.HANDSHAKE_IVL, HANDSHAKE_MS),
        (zmq.RECONNECT_IVL, RECONNECT_MS),
        (zmq.RECONNECT_IVL_MAX, MAX_RECONNECT_MS),
        (zmq.TCP_KEEPALIVE, 1),
    ):
        dealer.setsockopt(option, value)


def _events(monitor: Socket) -> Iterator[tuple[int, int]]:
    """Yield the monitor's pending events with their values.

    A handshake timeout is reported as SLOW instead of a rejected key, because the host may only be
    busy.
    """
    for event, value in monitor_events(monitor):
        is_slow = event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value not in _CLOSED
        yield SLOW if is_slow else event, value


# --- waiting for links ----------------------------------------------------------------------------
# With the standard library's `select`: gevent patches it so that other greenlets run during the
# wait, and ZeroMQ's own poll would block them all.


def wait_for(links: Iterable[Link], seconds: float, *others: int) -> None:
    """Wait up to ``seconds`` until a link can read or write, or one of ``others`` is readable.

    ``others`` are file descriptors. The wait may end early.
    """
    watched = list(links)
    pid = os.getpid()
    descriptors = [fd for link in watched for fd in link.descriptors()]
    if not any(link.is_readable for link in watched):
        writers = [fd for link in watched for fd in link.writers()]
        wait_for_descriptors([*descriptors, *others], writers, max(seconds, 0.0) + 0.001)
    # Unlike a thread, a greenlet lives on in the child of a fork. It must not return to its
    # parent's sockets: it would take their answers, and ZeroMQ would spin in it for ever.
    while os.getpid() != pid:
        time.sleep(_DAY_S)
