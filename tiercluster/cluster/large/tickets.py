"""Bookkeeping for channels, the TCP connections that carry large values (`channels.py`).

A ticket permits one transfer on a channel. Idle channels are pooled for reuse. If a node's port for
channels is unreachable, transfers take a detour through ordinary requests.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from struct import Struct
from typing import NamedTuple

from tiercluster.errors import protocol_error

# Neither a record of TLS nor a valid frame of the direct port begins like this.
MAGIC = b"PART\xff\xff\xff\x01"
NUMBER_BYTES = SECRET_BYTES = 16
PREAMBLE_BYTES = len(MAGIC) + NUMBER_BYTES
MIN_DETOUR_S = 1.0
MAX_DETOUR_S = 300.0
MAX_DETOURS = 4096
REUSE_S = 20.0  # a caller uses no channel that was idle for longer: a firewall may have dropped it
MAX_REUSED = 16  # the idle channels of one caller


_HEAD = Struct(f">H{NUMBER_BYTES}s{SECRET_BYTES}s")


class ChannelTicket(NamedTuple):
    """A node's one-time permission for one bulk transfer on a TCP connection.

    Attributes:
        port: The member's direct port.
        number: Identifies the ticket, and is sent unencrypted.
        secret: Authenticates the caller, and is sent after any TLS handshake. Afterwards, it
            is the name of the idle channel.
        fingerprint: The SHA-256 of the member's certificate; empty for plain TCP.
    """

    port: int
    number: bytes
    secret: bytes
    fingerprint: bytes

    def pack(self) -> bytes:
        return _HEAD.pack(self.port, self.number, self.secret) + self.fingerprint


def read_ticket(data: bytes) -> ChannelTicket:
    """Parse a packed `ChannelTicket`, raising ProtocolError if it is truncated."""
    if len(data) < _HEAD.size:
        raise protocol_error("the node's reply about the transfer of a large value is truncated")
    port, number, secret = _HEAD.unpack_from(data)
    return ChannelTicket(port, number, secret, fingerprint=data[_HEAD.size :])


class _IdleRecord(NamedTuple):
    key: Hashable
    expires_at: float


class _Detour(NamedTuple):
    ends_at: float
    length_s: float


class IdleChannels[T]:
    """Channels between two transfers. The oldest are closed beyond ``limit``, or after ``idle_s``.

    Threads may share this object: a channel belongs to the one that pops it.
    """

    def __init__(
        self, close: Callable[[T], None], limit: int = MAX_REUSED, idle_s: float = REUSE_S
    ) -> None:
        self._close = close
        self._limit = limit
        self._idle_s = idle_s
        self._idle: dict[T, _IdleRecord] = {}  # the oldest first

    def add(self, key: Hashable, channel: T, now: float) -> None:
        self._idle[channel] = _IdleRecord(key, expires_at=now + self._idle_s)
        self.expire(now)

    def take(self, key: Hashable, now: float) -> T | None:
        """Remove and return the channel that was last added under this key, if any."""
        self.expire(now)
        for channel, record in reversed(self._idle.copy().items()):
            # The pop fails if another thread has taken the channel meanwhile.
            if record.key == key and self._idle.pop(channel, None) is not None:
                return channel
        return None

    def discard(self, key: Hashable, now: float) -> None:
        """Close all idle channels that were added under this key."""
        while channel := self.take(key, now):
            self._close(channel)

    def expire(self, now: float) -> None:
        """Close the channels that have been idle for too long, and the oldest beyond the limit."""
        for channel, record in self._idle.copy().items():
            if now < record.expires_at and len(self._idle) <= self._limit:
                return
            if self._idle.pop(channel, None):
                self._close(channel)

    def close(self) -> None:
        """Close all channels, and also those that are added later."""
        self._limit = 0
        self.expire(0.0)


class Detours:
    """The nodes whose TCP port for bulk transfers was unreachable, as behind a firewall.

    Transfers with such a node use ordinary ZeroMQ requests instead, for a time that doubles with
    each failure. Threads may share this object: a lost update only costs one more attempt.
    """

    def __init__(self) -> None:
        self._by_node: dict[str, _Detour] = {}

    def is_needed(self, node: str, now: float) -> bool:
        detour = self._by_node.get(node)
        return detour is not None and now < detour.ends_at

    def note(self, node: str, now: float, *, was_opened: bool) -> None:
        """Record whether a node's port for bulk transfers was reached; if not, avoid it a while."""
        if was_opened:
            self._by_node.pop(node, None)
            return
        if self.is_needed(node, now):  # the port is already being avoided
            return

        if len(self._by_node) >= MAX_DETOURS:
            self._by_node.clear()

        previous = self._by_node.get(node)
        if previous is None:
            length_s = MIN_DETOUR_S
        else:
            length_s = min(2 * previous.length_s, MAX_DETOUR_S)
        self._by_node[node] = _Detour(ends_at=now + length_s, length_s=length_s)
