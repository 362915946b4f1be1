"""Tickets that open channels (`channels.py`), and a record of unreachable direct ports."""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

from tiercluster.errors import ProtocolError

# Neither a record of TLS nor a valid frame of the direct port begins like this.
MAGIC = b"PART\xff\xff\xff\x01"
NUMBER_BYTES = SECRET_BYTES = 16
PREAMBLE_BYTES = len(MAGIC) + NUMBER_BYTES
MIN_DETOUR_S = 1.0
MAX_DETOUR_S = 300.0
MAX_DETOURS = 4096

_HEAD = Struct(f">H{NUMBER_BYTES}s{SECRET_BYTES}s")


class ChannelTicket(NamedTuple):
    """A node's one-time permission to open a TCP connection for one bulk transfer.

    Attributes:
        port: The member's direct port.
        number: Identifies the ticket, and is sent unencrypted.
        secret: Authenticates the caller, and is sent after any TLS handshake.
        fingerprint: The SHA-256 of the member's certificate; empty for plain TCP.
    """

    port: int
    number: bytes
    secret: bytes
    fingerprint: bytes

    def pack(self) -> bytes:
        return _HEAD.pack(*self[:-1]) + self.fingerprint


def read_ticket(data: bytes) -> ChannelTicket:
    """Parse a packed `ChannelTicket`, raising ProtocolError if it is truncated."""
    if len(data) < _HEAD.size:
        raise ProtocolError("the ticket for a transfer is cut off")
    return ChannelTicket._make((*_HEAD.unpack_from(data), data[_HEAD.size :]))


class Detours:
    """The nodes whose TCP port for bulk transfers was unreachable, as behind a firewall.

    Transfers with such a node use ordinary ZeroMQ requests instead, for a time that doubles with
    each failure. Threads may share this object: a lost update only costs one more attempt.
    """

    def __init__(self) -> None:
        self._by_node: dict[str, tuple[float, float]] = {}  # the end of the detour, and its length

    def is_needed(self, node: str, now: float) -> bool:
        return now < self._by_node.get(node, (now, 0.0))[0]

    def note(self, node: str, now: float, *, was_opened: bool) -> None:
        """Record whether a node's port for bulk transfers was reached; if not, avoid it a while."""
        if was_opened:
            self._by_node.pop(node, None)
        elif not self.is_needed(node, now):
            if len(self._by_node) >= MAX_DETOURS:
                self._by_node.clear()
            last_s = self._by_node.get(node, (now, 0.0))[1]
            length_s = min(max(2 * last_s, MIN_DETOUR_S), MAX_DETOUR_S)
            self._by_node[node] = now + length_s, length_s
