"""Watches the bytes that arrive on a ZeroMQ connection, to tell whether it is slow or dead.

    IDLE --ZeroMQ dials--> DIALLING --TCP is connected--> HANDSHAKING --handshake is over--> OPEN
      ^-----------------------+-------------------------------+-------------closed-------------+

ZeroMQ's own timeouts cannot do this. They are fixed before the round trip is known, and they count
whole messages, so that a long one looks like silence. Times are monotonic seconds, and minus
infinity means "never".
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto
from weakref import WeakValueDictionary

from tiercluster.cluster.protocol.round_trip import RECEIVING_S, RoundTrip
from tiercluster.platforms.traffic import Traffic, traffic_of

LOOK_S = RECEIVING_S  # how often `Pulse.check` runs while a call waits
UNWATCHED_S = 0.25  # after a longer gap between two checks, the times of events are unreliable
# The kernel repeats a lost SYN only after a second, which is the whole default timeout.
REDIAL_S = 0.5
MIN_STEP_S = 0.02  # a quicker step of a handshake is not worth counting
NEAR_S = 0.005  # the round trip that is assumed if all steps were quicker
MAX_HANDSHAKES = 3  # further handshakes without an answer in between do not count as progress
SILENT_S = 0.3  # a connection is dead after this long without a byte, not even a heartbeat
LOADED_SILENT_S = 3.0  # the same during a long message, behind which the heartbeats queue up
QUEUED_SILENT_S = 5.0  # the same during long messages on other connections of its path
HEARTBEAT_BYTES_PER_S = 1024  # an upper bound on the traffic that heartbeats cause
MIN_UNREAD_BYTES = 1024  # this many received but unread bytes indicate a long message


class Phase(Enum):
    """The state of a connection: closed, connecting over TCP, in ZeroMQ's handshake, or open."""

    IDLE = auto()
    DIALLING = auto()
    HANDSHAKING = auto()
    OPEN = auto()


class NetworkPath:
    """The network path to a distant member or a proxy, which several connections share.

    These connections wait in the same network queues, so progress on one explains a delay on the
    others. Threads share this object without a lock.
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
        read_bytes: The size of the messages read since the last `check`. The link adds to it.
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
        self._read_traffic = traffic  # returns the kernel's counters for a file descriptor
        self._checked_at = -math.inf

        # The connection and its handshake.
        self.phase = Phase.IDLE
        self.is_near = False
        self.shaken_at = -math.inf
        self._descriptor = -1
        self._last_step_at = -math.inf
        self._unanswered_handshakes = 0
        self._may_redial = True

        # The traffic on the connection.
        self.heard_at = -math.inf
        self.progress_at = -math.inf
        self.loaded_at = -math.inf
        self.served = 0, -math.inf  # a call's number, and when it was answered
        self.read_bytes = 0
        self._received_bytes = 0
        self._unread_bytes = 0.0

    # --- events -----------------------------------------------------------------------------------

    def note_dialling(self, now: float) -> None:
        self.phase = Phase.DIALLING
        self._last_step_at = now

    def note_connected(self, descriptor: int, now: float) -> None:
        """Record that TCP has connected on this file descriptor, and ZeroMQ's handshake begins."""
        self.phase = Phase.HANDSHAKING
        self._descriptor = descriptor
        self._received_bytes = 0
        self._unanswered_handshakes += 1
        self._note_handshake_step(now, now)

    def note_opened(self, now: float) -> None:
        """Record that ZeroMQ's handshake has succeeded, and judge how far away the member is."""
        if self.phase is not Phase.HANDSHAKING:
            return

        self.phase = Phase.OPEN
        self.is_near = self._read_traffic(self._descriptor).round_trip_s < NEAR_S
        self._note_handshake_step(now, now)

        # If no step was slow enough to measure, assume a LAN. A slow first answer then counts as a
        # pause of the member, and not as distance.
        has_round_trip_estimate = self._round_trip.smoothed_s > 0
        if not has_round_trip_estimate and self._was_checked_recently(now):
            self._round_trip.measure(NEAR_S)

        self.heard_at = now
        self.read_bytes = 0
        self._unread_bytes = 0.0

    def answered(self) -> None:
        """Reset the limits on handshakes and redials, because the member has answered."""
        self._unanswered_handshakes = 0
        self._may_redial = True

    def note_closed(self) -> None:
        self.phase = Phase.IDLE

    def note_progress(self, now: float) -> None:
        """Record that more of a long message has arrived, here or at the member."""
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

    def _note_handshake_step(self, step_at: float, now: float) -> None:
        """Record a handshake step, and use its duration as a first guess of the round trip."""
        duration_s = step_at - self._last_step_at  # infinite if no earlier step was seen
        self._last_step_at = max(self._last_step_at, step_at)

        is_measurable = MIN_STEP_S <= duration_s < math.inf and self._was_checked_recently(now)
        if is_measurable and self._unanswered_handshakes <= MAX_HANDSHAKES:
            self.shaken_at = step_at
            self._round_trip.guess(duration_s)

    def _was_checked_recently(self, now: float) -> bool:
        """Return whether events are being noticed promptly, so that their times are reliable."""
        return now < self._checked_at + UNWATCHED_S

    # --- periodic checks --------------------------------------------------------------------------

    @property
    def quiet_at(self) -> float:
        """The monotonic time until which a large message in transit may explain a silence."""
        return self.loaded_at + LOADED_SILENT_S + self._round_trip.slack_s

    def is_loaded(self, now: float) -> bool:
        """Return whether a long message may be in transit, behind which heartbeats queue up."""
        return now < self.quiet_at

    def is_check_due(self, now: float) -> bool:
        return now >= self._checked_at + LOOK_S / 2

    def check(self, now: float, *, has_message: bool) -> bool:
        """Check the kernel's traffic counters, and return whether the link should reconnect.

        Args:
            now: The monotonic time.
            has_message: A complete message is waiting, so unread bytes do not indicate a long
                message.
        """
        elapsed_s = now - self._checked_at
        is_dead = False
        match self.phase:
            case Phase.IDLE:
                pass
            case Phase.DIALLING:
                is_dead = self._should_redial(now)
            case Phase.HANDSHAKING:
                if self._count_new_bytes(now) > 0:
                    self._note_handshake_step(self.heard_at, now)

                # The handshake may be queued behind a long message of another connection on the
                # same path.
                if self._unanswered_handshakes <= MAX_HANDSHAKES:
                    self.shaken_at = max(self.shaken_at, self._path.progress_at)
            case Phase.OPEN:
                self._count_unread(now, elapsed_s, has_message)

                # Progress on other connections of the path excuses up to QUEUED_SILENT_S of
                # silence.
                if now < self.heard_at + QUEUED_SILENT_S:
                    self.progress_at = max(self.progress_at, self._path.progress_at)
                    self.loaded_at = max(self.loaded_at, self.progress_at)

                is_dead = self._is_silent(now)

        self._checked_at = now
        return is_dead

    def _should_redial(self, now: float) -> bool:
        """Return True if our SYN seems to be lost, but only once until the member answers."""
        redial_at = self._last_step_at + REDIAL_S + self._round_trip.smoothed_s
        if not self._may_redial or now < redial_at:
            return False

        self._may_redial = False
        return True

    def _count_new_bytes(self, now: float) -> int:
        """Return how many bytes the kernel has received since the last call, and note when."""
        traffic = self._read_traffic(self._descriptor)
        new_bytes = max(traffic.received_bytes - self._received_bytes, 0)
        self._received_bytes += new_bytes
        if new_bytes:
            self.heard_at = now - traffic.silent_s
        return new_bytes

    def _count_unread(self, now: float, elapsed_s: float, has_message: bool) -> None:
        """Update the count of received but unread bytes, to detect a long incoming message.

        ZeroMQ delivers only whole messages. So if the kernel has received many more bytes than the
        link has read, a long message is arriving. The first check that sees this only marks the
        link as busy (`loaded_at`). If the message is still growing at the next check, that also
        counts as progress, which extends the timeouts of waiting calls.

        Args:
            now: The monotonic time.
            elapsed_s: The time since the previous check.
            has_message: A complete message is waiting to be read, which explains the unread bytes.
        """
        # Heartbeats arrive as bytes too, but are never read as messages.
        heartbeat_bytes = HEARTBEAT_BYTES_PER_S * elapsed_s
        message_bytes = self._count_new_bytes(now) - heartbeat_bytes

        was_already_arriving = self._unread_bytes >= MIN_UNREAD_BYTES
        self._unread_bytes = max(self._unread_bytes + message_bytes - self.read_bytes, 0.0)
        self.read_bytes = 0

        has_partial_message = self._unread_bytes >= MIN_UNREAD_BYTES and not has_message
        if has_partial_message and message_bytes > 0:
            self.loaded_at = now
            if was_already_arriving:
                self.note_progress(now)

    def _is_silent(self, now: float) -> bool:
        """Return whether nothing has arrived for so long that the connection must be dead.

        This is never true where the kernel has no traffic counters. The tier map still reports dead
        members there.
        """
        if self._received_bytes == 0:
            return False

        max_silence_s = SILENT_S + self._round_trip.slack_s
        return now > self.heard_at + max_silence_s and not self.is_loaded(now)
