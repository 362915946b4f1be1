"""Judges a ZeroMQ connection by the bytes that arrive: is it making progress, or is it dead?

    IDLE --ZeroMQ dials--> DIALLING --TCP is connected--> SHAKING --the handshake is over--> OPEN
      ^-----------------------+-----------------------------+--------------closed-------------+

ZeroMQ's own timeouts cannot do this. They are fixed before the round trip is known, and they count
whole messages, so that a long one looks like silence. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto
from weakref import WeakValueDictionary

from tiercluster.cluster.protocol.round_trip import RECEIVING_S, RoundTrip
from tiercluster.platforms.traffic import Traffic, traffic_of

LOOK_S = RECEIVING_S  # how often `Pulse.look` checks the connection while a call waits
UNWATCHED_S = 0.25  # after a longer gap between two checks, the times of events are unreliable
# The kernel repeats a lost SYN only after a second, which is the whole default timeout.
REDIAL_S = 0.5
MIN_STEP_S = 0.02  # a quicker step of a handshake is not worth counting
NEAR_S = 0.005  # the round trip that is assumed if all steps were quicker
MAX_HANDSHAKES = 3  # further handshakes without an answer in between do not count as progress
SILENT_S = 0.3  # a connection is dead after this long without a byte, not even a heartbeat
LOADED_SILENT_S = 3.0  # the same during a long message, behind which the heartbeats queue up
QUEUED_SILENT_S = 5.0  # the same during long messages on other connections of its route
HEARTBEAT_BYTES_PER_S = 1024  # an upper bound on the traffic that heartbeats cause
MIN_UNREAD_BYTES = 1024  # this many received but unread bytes indicate a long message


class Phase(Enum):
    """The state of a connection: closed, connecting over TCP, in ZeroMQ's handshake, or open."""

    IDLE = auto()
    DIALLING = auto()
    SHAKING = auto()
    OPEN = auto()


class NetworkPath:
    """The network path to a distant member or a proxy, which several connections share.

    These connections wait in the same network queues, so progress on one explains a delay on the
    others. Threads share a route without a lock.
    """

    progress_at = -math.inf


_paths = WeakValueDictionary[str, NetworkPath]()


def path_to(address: str) -> NetworkPath:
    """Return the `NetworkPath` that all of this process's connections to the address share."""
    return _paths.setdefault(address, NetworkPath())


class Pulse:
    """Detects whether a link's connection is making progress or is dead.

    Attributes:
        shaken_at: When a slow handshake last took a step.
        heard_at: When any byte last arrived, even that of a heartbeat.
        progress_at: When more of a long message last arrived, here or at the member.
        loaded_at: When a long message last made progress or was sent.
        served: The number of the call that was last answered over a slow link, and when.
        read_bytes: The size of the messages read since the last `look`. The link adds to it.
        is_near: TCP's own round trip is that of a LAN, so the network explains no slow answer.
    """

    def __init__(
        self,
        round_trip: RoundTrip,
        path: NetworkPath,
        traffic: Callable[[int], Traffic] = traffic_of,
    ) -> None:
        self._round_trip = round_trip
        self._path = path
        self._traffic = traffic
        self.phase = Phase.IDLE
        self.shaken_at = self.progress_at = self.loaded_at = -math.inf
        self.served = 0, -math.inf
        self.read_bytes = 0
        self.is_near = False
        self._descriptor = -1
        self._handshakes = 0
        self._may_redial = True
        self._stepped_at = self._looked_at = self.heard_at = -math.inf
        self._received_bytes = 0
        self._unread_bytes = 0.0

    # --- events -----------------------------------------------------------------------------------

    def dialled(self, now: float) -> None:
        self.phase = Phase.DIALLING
        self._stepped_at = now

    def connected(self, descriptor: int, now: float) -> None:
        self.phase = Phase.SHAKING
        self._descriptor = descriptor
        self._received_bytes = 0
        self._handshakes += 1
        self._step(now, now)

    def opened(self, now: float) -> None:
        if self.phase is Phase.SHAKING:
            self.phase = Phase.OPEN
            self.is_near = self._traffic(self._descriptor).round_trip_s < NEAR_S
            self._step(now, now)
            if not self._round_trip.smoothed_s and now < self._looked_at + UNWATCHED_S:
                self._round_trip.measure(NEAR_S)  # so that a slow first answer counts as a pause
            self.heard_at = now
            self._unread_bytes = self.read_bytes = 0

    def answered(self) -> None:
        """Reset the limits on handshakes and redials, because the member has answered."""
        self._handshakes = 0
        self._may_redial = True

    def closed(self) -> None:
        self.phase = Phase.IDLE

    def progressed(self, now: float) -> None:
        self.progress_at = self.loaded_at = now
        if self._round_trip.slack_s:
            self._path.progress_at = now

    def sent_long(self, now: float) -> None:
        """Record that a long message was sent, which allows the member a longer silence.

        This counts once per silence. Otherwise a caller's retries would keep a dead connection
        open.
        """
        if self.heard_at > self.loaded_at:
            self.loaded_at = now

    def _step(self, at: float, now: float) -> None:
        """Record a handshake step, and use its duration as a first guess of the round trip."""
        took_s = at - self._stepped_at
        self._stepped_at = max(self._stepped_at, at)
        is_timed = MIN_STEP_S <= took_s < math.inf and now < self._looked_at + UNWATCHED_S
        if is_timed and self._handshakes <= MAX_HANDSHAKES:
            self.shaken_at = at
            self._round_trip.guess(took_s)

    # --- looking ----------------------------------------------------------------------------------

    @property
    def quiet_at(self) -> float:
        """The monotonic time until which a large message in transit may explain a silence."""
        return self.loaded_at + LOADED_SILENT_S + self._round_trip.slack_s

    def is_loaded(self, now: float) -> bool:
        return now < self.quiet_at

    def is_look_due(self, now: float) -> bool:
        return now >= self._looked_at + LOOK_S / 2

    def look(self, now: float, *, has_message: bool) -> bool:
        """Check the kernel's traffic counters, and return whether the link should reconnect.

        Args:
            now: The monotonic time.
            has_message: A complete message is waiting, so unread bytes do not indicate a long
                message.
        """
        elapsed_s = now - self._looked_at
        match self.phase:
            case Phase.IDLE:
                is_dead = False
            case Phase.DIALLING:
                is_dead = self._is_dial_lost(now)
            case Phase.SHAKING:
                is_dead = False
                if self._fresh_bytes(now):
                    self._step(self.heard_at, now)
                if self._handshakes <= MAX_HANDSHAKES:
                    self.shaken_at = max(self.shaken_at, self._path.progress_at)
            case Phase.OPEN:
                self._count_unread(now, elapsed_s, has_message)
                self._follow_route(now)
                is_dead = self._is_silent(now)
        self._looked_at = now
        return is_dead

    def _is_dial_lost(self, now: float) -> bool:
        if not self._may_redial or now < self._stepped_at + REDIAL_S + self._round_trip.smoothed_s:
            return False
        self._may_redial = False
        return True

    def _fresh_bytes(self, now: float) -> int:
        traffic = self._traffic(self._descriptor)
        fresh_bytes = max(traffic.received_bytes - self._received_bytes, 0)
        self._received_bytes += fresh_bytes
        if fresh_bytes:
            self.heard_at = now - traffic.silent_s
        return fresh_bytes

    def _count_unread(self, now: float, elapsed_s: float, has_message: bool) -> None:
        """Update the count of received but unread bytes, to detect a long incoming message.

        A message counts as progress once its bytes have arrived in two intervals between checks.
        """
        news_bytes = self._fresh_bytes(now) - HEARTBEAT_BYTES_PER_S * elapsed_s
        had_begun = self._unread_bytes >= MIN_UNREAD_BYTES
        self._unread_bytes = max(self._unread_bytes + news_bytes - self.read_bytes, 0.0)
        self.read_bytes = 0
        if news_bytes > 0 and self._unread_bytes >= MIN_UNREAD_BYTES and not has_message:
            self.loaded_at = now
            if had_begun:
                self.progressed(now)

    def _follow_route(self, now: float) -> None:
        if now < self.heard_at + QUEUED_SILENT_S:
            self.progress_at = max(self.progress_at, self._path.progress_at)
            self.loaded_at = max(self.loaded_at, self.progress_at)

    def _is_silent(self, now: float) -> bool:
        """Return whether nothing has arrived for so long that the connection must be dead.

        This is never true where the kernel has no traffic counters. The tier map still reports dead
        members there.
        """
        limit_s = SILENT_S + self._round_trip.slack_s
        return (
            bool(self._received_bytes) and now > self.heard_at + limit_s and not self.is_loaded(now)
        )
