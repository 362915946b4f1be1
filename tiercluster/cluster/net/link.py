"""A client's ZeroMQ connection to one member of the cluster, which reconnects by itself.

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
from tiercluster.errors import ErrorCause, TierclusterError, Unauthorized, Unavailable, with_cause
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
_MILLISECOND_S = 0.001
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
WRONG_SERVER_KEY_EVENTS = {
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
}
KEY_MISMATCH_EVENTS = {zmq.EVENT_HANDSHAKE_FAILED_AUTH, *WRONG_SERVER_KEY_EVENTS}
EVENT_HANDSHAKE_TIMED_OUT = (
    0  # a handshake that took longer than HANDSHAKE_MS; not an event of ZeroMQ
)
WATCHED_EVENTS = (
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
_CLOSED_BY_PEER = {errno.EPIPE, ZMQ_CONNECTION_RESET}


class Link:
    """The connection to one member.

    Attributes:
        forwarder: Tunnels the connection through the SOCKS5 proxy at ``proxy``, if one is given.
        endpoint: The IP address and port that is dialled; None until the host name has resolved.
        node: The member's id; empty while unknown, as in a request that any node may answer.
        cluster: The identity of the cluster that has answered on this connection; None before that.
        epoch: Changes with each new connection; 0 before the first.
        is_up: ZeroMQ's handshake has succeeded. The link `is_ready` once the member has answered.
        is_key_refused: The latest events of the connection show that the keys do not match.
        failed_at: When the last attempt to connect failed; None after a success or a fresh start.
        refusal: Why the member cannot be used, judging by its answers.
        greeted_at: When we last sent a HELLO on this connection, or None.
        silent_since: When the oldest unanswered request was sent, or None.
        offset_ms: The member's clock minus ours; None until the member has answered.
        offer: Where the member accepts a direct connection. A disconnect makes it invalid.
        has_sent: Something was sent over ZeroMQ since `is_readable` was last checked.
        quick_bytes: A write smaller than this is expected to arrive within QUICK_S, and needs no
            reservation if it is the only one.
        unreserved_bytes: The large writes that may be under way without a reservation.
    """

    __slots__ = (
        "__weakref__",
        "_is_key_mismatch_suspected",
        "_keys",
        "_monitor_read_at",
        "_next_address_switch_at",
        "_next_direct_attempt_at",
        "_retry_at",
        "_server_key_index",
        "_was_failure_explained",
        "_wrong_key_count",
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
        # Where the member is.
        self.address = address
        self.forwarder = _start_forwarder(self, proxy) if proxy else None
        self.endpoint: str | None = None
        self._next_address_switch_at = -math.inf

        # Estimates of the network's speed.
        self.round_trip = RoundTrip()
        self.pulse = Pulse(self.round_trip, path_to(proxy or address))
        self.window = Window()
        self.path = NEAR
        self.quick_bytes: float = LARGE_BYTES
        self.unreserved_bytes: float = math.inf

        # Authentication. During a key rotation, the member may present one of several keys.
        self._keys = keys
        self._server_key_index = 0
        self._wrong_key_count = 0  # since the last successful handshake
        self._is_key_mismatch_suspected = False
        self.is_key_refused = False

        # The state of the connection.
        self.epoch = 0
        self.is_up = False
        self.is_closed = False
        self.has_sent = False
        self.failed_at: float | None = None
        self._retry_at: float | None = None
        self._was_failure_explained = False  # the monitor gave a reason for the last failure
        self._monitor_read_at = math.inf

        # What the member has told us.
        self.node = ""
        self.cluster: tuple[str, str] | None = None
        self.refusal: TierclusterError | None = None
        self.greeted_at: float | None = None
        self.silent_since: float | None = None
        self.offset_ms: float | None = None

        # The direct connection.
        self.offer: DirectEndpoint | None = None
        self.direct: Direct | None = None
        self._next_direct_attempt_at = -math.inf

        self.socket: Socket = context.socket(zmq.DEALER)
        self.monitor: Socket = context.socket(zmq.PAIR)
        try:
            _set_options(self.socket)
            attach_monitor(self.socket, self.monitor, WATCHED_EVENTS)
            self._connect()
        except BaseException:
            self.close()
            raise

    def _connect(self) -> None:
        """Start connecting, to the previous IP address if the host name still resolves to it."""
        endpoints = self._resolve_endpoints()
        if endpoints and self.endpoint not in endpoints:
            self.endpoint = endpoints[0]
        if self.endpoint is None:  # the name has not resolved yet
            return

        # With encryption, give the socket our key pair and the server key to expect.
        keys = self._keys
        if keys is not None:
            server_keys = (keys.server, *keys.others)
            expected_key = server_keys[self._server_key_index % len(server_keys)]
            self.socket.setsockopt(zmq.CURVE_PUBLICKEY, keys.public)
            self.socket.setsockopt(zmq.CURVE_SECRETKEY, keys.secret)
            self.socket.setsockopt(zmq.CURVE_SERVERKEY, expected_key)

        is_ipv6 = self.endpoint.startswith("[")
        timeout_ms = CONNECT_TIMEOUT_MS + int(1000 * self.path.slack_s)
        self.socket.setsockopt(zmq.IPV6, is_ipv6)
        self.socket.setsockopt(zmq.CONNECT_TIMEOUT, timeout_ms)
        self.socket.connect(f"tcp://{self.endpoint}")

    def _resolve_endpoints(self) -> tuple[str, ...]:
        """Return the IP endpoints to dial: only the local forwarder's if there is a proxy."""
        if self.forwarder:
            return (self.forwarder.endpoint,)
        return NAMES.endpoints(self.address)

    def _disconnect(self) -> None:
        self._forget_connection()
        if self.endpoint is not None:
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
        return self.endpoint is None and NAMES.is_resolving(self.address)

    @property
    def is_ready(self) -> bool:
        return self.offset_ms is not None

    @property
    def objection(self) -> str | None:
        """Why a reachable node rejects our credentials; None if no node seems to do so."""
        if self.is_up or not self._is_key_mismatch_suspected:
            return None
        # If the proxy cannot reach the node, the failed handshake says nothing about the keys.
        if self.forwarder is not None and self.forwarder.error:
            return None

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
        self._server_key_index = 0
        self._wrong_key_count = 0
        self.refusal = None
        self.failed_at = None
        self._reconnect()

    def _try_other_key(self) -> bool:
        """Reconnect expecting another of the cluster's keys, as is needed during a rotation.

        Returns:
            False once all keys were tried twice. Once is not enough, because a reported failure may
            belong to the connection that was just closed.
        """
        if self._keys is None or not self._keys.others:
            return False
        self._server_key_index += 1
        self._wrong_key_count += 1
        self._reconnect()
        return self._wrong_key_count <= 2 * len(self._keys.others)

    def _try_other_address(self, now: float) -> bool:
        """Switch to another IP address, if the host name has several or has moved.

        Returns:
            False if there is no other address, or the last switch was less than SWITCH_S ago.
        """
        endpoints = self._resolve_endpoints()
        # If the name no longer resolves to our endpoint, `_connect` picks the new one by itself.
        if self.endpoint in endpoints:
            if len(endpoints) == 1 or now < self._next_address_switch_at:
                return False
            self._disconnect()
            next_index = (endpoints.index(self.endpoint) + 1) % len(endpoints)
            self.endpoint = endpoints[next_index]

        self._next_address_switch_at = now + SWITCH_S
        self._reconnect()
        return True

    def reconnect_later(self, failed_at: float | None) -> None:
        """Disconnect from a wrong node, and reconnect RETRY_S after ``failed_at``.

        With None, no failure is recorded, and a retry is due as soon as there is one.
        """
        self._disconnect()
        self.failed_at = failed_at
        self._retry_at = -math.inf if failed_at is None else failed_at + RETRY_S

    def redial(self) -> None:
        """Reconnect at once to a member that is known to be back, without waiting for RETRY_S."""
        if not self.is_up and self.refusal is None:
            self.failed_at = None
            self._retry_at = None
            self._reconnect()

    def _reconnect(self) -> None:
        self._disconnect()
        self._connect()

    # --- what happens to the connection ---------------------------------------------------------

    def read_monitor(self, now: float) -> bool:
        """Process ZeroMQ's events about the connection, and reconnect if that is necessary.

        Returns:
            Whether anything has happened: an event, or the discovery that the connection is dead.
        """
        events = list(_read_events(self.monitor)) if is_readable(self.monitor) else []
        for event, value in events:
            self._handle_event(event, value, now)

        # Record whether the events show a key mismatch.
        event_types = [event for event, _ in events]
        has_mismatch = not self.is_up and not KEY_MISMATCH_EVENTS.isdisjoint(event_types)
        self.is_key_refused = has_mismatch and self._keys is not None

        # Switch keys only once per batch of events: all its failures belong to the same key.
        if has_mismatch and not WRONG_SERVER_KEY_EVENTS.isdisjoint(event_types):
            may_still_succeed = self._try_other_key()
            if may_still_succeed:
                self.failed_at = None

        has_just_failed = self.failed_at == now  # set by one of the events above
        if self.endpoint is None:
            # Connect once the name resolves, and record a failure if it does not.
            self._connect()
            if self.endpoint is None and not self.is_searching:
                self.failed_at = now
        elif has_just_failed and self.refusal is None:
            has_switched = self._try_other_address(now)
            if has_switched:
                self.failed_at = None

        self._retry_if_due(now)

        # Reconnect if a lack of traffic shows the connection to be dead.
        pulse = self.pulse
        is_dead = False
        if pulse.phase is not Phase.IDLE and pulse.is_check_due(now):
            is_dead = pulse.check(now, has_message=is_readable(self.socket))

        self._update_path()
        if is_dead:
            self._reconnect()
        return is_dead or bool(events)

    def _update_path(self) -> None:
        """Refresh ``path``, which tells operations where the member is and how far away."""
        endpoint = self.endpoint
        if endpoint is None or self.forwarder:
            endpoint = ""  # `Path` then stands for the member's address in the map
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
            extrapolated_bytes = size_bytes * QUICK_S / max(seconds, _MILLISECOND_S)
            quick_bytes = max(self.quick_bytes, extrapolated_bytes)
            self.quick_bytes = min(quick_bytes, self.unreserved_bytes)
        else:
            self.quick_bytes = LARGE_BYTES

    def limit_writes(self, unreserved_bytes: int | None) -> None:
        """Adopt the limit from the member's greeting; see `Welcome.unreserved_bytes`."""
        self.unreserved_bytes = math.inf if unreserved_bytes is None else unreserved_bytes
        self.quick_bytes = min(self.quick_bytes, self.unreserved_bytes)

    def _retry_if_due(self, now: float) -> None:
        """Reconnect every RETRY_S while the connection is down and the client is in use.

        We cannot leave this to ZeroMQ, which is configured to retry less and less often. Otherwise
        each attempt would queue events in its monitor, which an idle client may not read for days.
        """
        # An idle client does not read the monitor, so its events may be days old.
        was_client_idle = now - self._monitor_read_at > RETRY_S
        self._monitor_read_at = now
        if self.is_up or self.failed_at is None:
            return

        if was_client_idle:  # The member may be back by now, so forget the old failure.
            self.failed_at = None
        if self.pulse.phase is Phase.HANDSHAKING:  # Let the current attempt finish.
            return

        next_retry_at = now + (RETRY_S + self.round_trip.smoothed_s)
        is_retry_due = self._retry_at is not None and self._retry_at <= now
        if was_client_idle or is_retry_due:
            self._reconnect()
            self._retry_at = next_retry_at
        elif self._retry_at is None:  # This is the first failure, so start the timer.
            self._retry_at = next_retry_at

    def _handle_event(self, event: int, value: int, now: float) -> None:
        """Update the link's state for one event from ZeroMQ's socket monitor."""
        if event == zmq.EVENT_CONNECT_DELAYED:
            self.pulse.note_dialling(now)
        elif event == zmq.EVENT_CONNECTED:
            self.pulse.note_connected(descriptor=value, now=now)
        elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self._note_handshake_succeeded(now)
        elif event == zmq.EVENT_CONNECT_RETRIED:
            self.pulse.note_closed()
            # ZeroMQ sends this after every failure. A disconnect or a failed handshake has its own
            # event just before. Without such an event, nothing is listening at the address.
            if not self._was_failure_explained:
                self.failed_at = now
                self._is_key_mismatch_suspected = False
            self._was_failure_explained = False
        elif event == zmq.EVENT_CLOSED:  # we may have given up this attempt ourselves
            self._was_failure_explained = False
        elif event == zmq.EVENT_DISCONNECTED:
            self._forget_connection()
            self._resolve_endpoints()  # refresh the name now, in case the member has moved
            self._was_failure_explained = True
        else:
            self._note_handshake_failed(event, now)

    def _note_handshake_succeeded(self, now: float) -> None:
        """Mark the link as up on a new connection, and forget all earlier failures."""
        self.is_up = True
        self.epoch = next(_EPOCHS)
        self.greeted_at = None
        self._next_direct_attempt_at = -math.inf
        self.pulse.note_opened(now)

        self.failed_at = None
        self.refusal = None
        self._retry_at = None
        self._wrong_key_count = 0
        self._is_key_mismatch_suspected = False
        self._was_failure_explained = False

    def _note_handshake_failed(self, event: int, now: float) -> None:
        """Record a handshake that has failed, or has only timed out, which blames no key."""
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            error = Unauthorized(f"{self.address} does not accept this client's credentials")
            self.refusal = with_cause(error, ErrorCause.CREDENTIALS_UNKNOWN)
            self.failed_at = now
        elif event in WRONG_SERVER_KEY_EVENTS:
            self.failed_at = now
            self._forget_connection()

        self._is_key_mismatch_suspected = event in KEY_MISMATCH_EVENTS
        self._was_failure_explained = True

    def _forget_connection(self) -> None:
        """Mark the link as down, and drop everything that was learned on its connection."""
        self.is_up = False
        self.offset_ms = None
        self.greeted_at = None
        self.cluster = None
        self.offer = None
        self.silent_since = None
        self.pulse.note_closed()

    # --- the direct connection --------------------------------------------------------------------

    def open_direct(self, connect: ConnectDirect, client: bytes, now: float) -> bool:
        """Start a faster TCP connection beside ZeroMQ's, and return whether it was started.

        The node must have offered one, and the last attempt must be DIRECT_AGAIN_S ago.

        None is opened behind a proxy, whose latency dwarfs the time that would be saved.
        """
        if self.offer is None or self.forwarder or now < self._next_direct_attempt_at:
            return False
        self._next_direct_attempt_at = now + DIRECT_AGAIN_S

        assert self.endpoint is not None  # the offer has arrived from there
        try:
            connection = connect(self.endpoint, self.offer.port)
            self.direct = Direct(connection, self.offer, client, now)
        except OSError, ImportError:  # out of file descriptors, or a Python without `ssl`
            return False
        return True

    def close_direct(self) -> None:
        """Close the direct connection. If it was in use, pending requests will be resent."""
        direct = self.direct
        if direct is None:
            return

        self.direct = None
        if direct.is_used:
            self.epoch = next(_EPOCHS)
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

        # Hot path: `map` costs less than a generator expression.
        self.pulse.read_bytes += sum(map(len, frames)) + FRAME_BYTES * len(frames)
        return frames

    def receive(self, now: float, *, only_directly: bool = False) -> Reply | None:
        """Return the next reply without blocking, or None; WireError if the reply is invalid.

        With ``only_directly``, only the direct connection is read, and not ZeroMQ's.
        """
        if self.is_closed:
            return None

        frames = None
        direct = self.direct
        if direct is not None and direct.is_ready:
            frames = direct.frames(waits=False)
        if frames is None and not only_directly:
            frames = self.frames(waits=False)
        if frames is None:
            return None

        # Decoding also updates `offset_ms`, our estimate of how far ahead the member's clock is.
        previous_offset_ms = self.offset_ms
        reply = self.decode(frames, now)

        if reply.kind is Kind.RECEIVING:
            # The member reports that a long request of ours is still arriving. So the link is
            # alive, but slow: from now on, expect every large write to take long.
            self.pulse.note_progress(now)
            self.quick_bytes = LARGE_BYTES
        elif previous_offset_ms is not None and now < self.pulse.progress_at + QUICK_S:
            # A long message was in transit just now, and may have delayed this reply. A delayed
            # reply makes the member's clock seem further behind than it is, so keep the higher
            # estimate.
            new_offset_ms = self.offset_ms or previous_offset_ms
            self.offset_ms = max(previous_offset_ms, new_offset_ms)
        return reply

    def decode(self, frames: list[bytes], now: float) -> Reply:
        """Decode a received message, and update the estimate of the member's clock from it.

        Raises:
            WireError: The message is invalid.
        """
        reply = decode_reply(frames)
        self.silent_since = None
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
        descriptors = [int(self.socket.get(zmq.FD)), int(self.monitor.get(zmq.FD))]
        if self.direct is not None:
            descriptors.append(self.direct.socket.fileno())
        return descriptors

    def writers(self) -> list[int]:
        """Return the file descriptors that must also be polled for writing."""
        direct = self.direct
        if direct is not None and direct.is_watched:
            return [direct.socket.fileno()]
        return []

    @property
    def is_readable(self) -> bool:
        """Whether a message or an event waits in ZeroMQ's queues."""
        self.has_sent = False
        return is_readable(self.socket) or is_readable(self.monitor)

    def close(self) -> None:
        """Close the link's sockets for good, and stop its proxy thread, if it has one."""
        self.is_closed = True
        if self.forwarder is not None:
            self.forwarder.stop_soon()
        if self.direct is not None:
            self.direct.socket.close()
        self._forget_connection()
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close(0)


def _start_forwarder(link: Link, proxy: str) -> Forwarder:
    """Start the thread that carries a link through a SOCKS5 proxy. It ends with the link."""
    from .socks import Forwarder  # noqa: PLC0415 - few clients need it

    try:
        forwarder = Forwarder(proxy, link.address)
    except (OSError, RuntimeError) as error:
        raise Unavailable(f"cannot open a connection: {error}") from error
    weakref.finalize(link, forwarder.stop_soon).atexit = False
    return forwarder


def _set_options(dealer: Socket) -> None:
    """Configure the queues, heartbeats and reconnection of a link's ZeroMQ socket."""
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


def _read_events(monitor: Socket) -> Iterator[tuple[int, int]]:
    """Yield the monitor's pending events with their values.

    ZeroMQ reports a handshake timeout like a rejected key, although the host may only be busy. So
    the timeout gets an event of its own here.
    """
    for event, value in monitor_events(monitor):
        if event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and value not in _CLOSED_BY_PEER:
            yield EVENT_HANDSHAKE_TIMED_OUT, value
        else:
            yield event, value


# --- waiting for links ----------------------------------------------------------------------------
# With the standard library's `select`: gevent patches it so that other greenlets run during the
# wait, and ZeroMQ's own poll would block them all.


def wait_for(links: Iterable[Link], seconds: float, *other_descriptors: int) -> None:
    """Wait until a link can read or write, or one of the other file descriptors is readable.

    The wait lasts up to ``seconds``, and may end early.
    """
    all_links = list(links)
    original_pid = os.getpid()
    descriptors = [fd for link in all_links for fd in link.descriptors()]
    if not any(link.is_readable for link in all_links):
        writers = [fd for link in all_links for fd in link.writers()]
        wait_for_descriptors(
            [*descriptors, *other_descriptors], writers, max(seconds, 0.0) + _MILLISECOND_S
        )

    # Unlike a thread, a greenlet lives on in the child of a fork. It must not return to its
    # parent's sockets: it would take their answers, and ZeroMQ would spin in it for ever.
    while os.getpid() != original_pid:
        time.sleep(_DAY_S)
