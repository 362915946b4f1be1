"""The settings of a Raft worker: its identity, the voters, its directory and its timing.

Times are in seconds. The defaults were measured together: commits of a few ms, failover in about
half a second, no spurious election on two busy cores.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

MAX_FRAME_BYTES = 256 * 1024  # one proposed command
COMPACT_ENTRIES = 20_000  # in the log; a snapshot then replaces them
MAX_SNAPSHOT_BYTES = 64 * 2**20
SNAPSHOT_CHUNK_BYTES = 512 * 1024
MAX_MESSAGE_BYTES = 4 * 2**20  # a batch of entries, or one chunk of a snapshot, with room to spare


@dataclass(frozen=True, slots=True)
class RaftKeys:
    """The CURVE keys of this member and its peers, in Z85 encoding.

    A key identifies the sender, whatever name the sender claims. During a key rotation a peer has
    several keys, the current one first.
    """

    public: bytes
    secret: bytes
    # The node id and public key of every other voter, and of a node that is about to become one.
    peers: tuple[tuple[str, bytes], ...]

    def __repr__(self) -> str:
        return f"RaftKeys(public={self.public.decode()}, {len(self.peers)} peers)"


@dataclass(frozen=True, slots=True)
class RaftSettings:
    """The identity, peers, directory and timing of one Raft member.

    Raises:
        ValueError: A value is invalid; the message names it.
    """

    node_id: str
    raft_address: str  # host:port
    peers: tuple[tuple[str, str], ...]  # (node id, host:port) of every other voter
    directory: Path
    cluster: str = ""  # members of other clusters are ignored
    group: int = 0  # the group of voters; see groups.py
    advertised: str = ""  # where the others reach this member; empty: they know
    keys: RaftKeys | None = None
    is_private: bool = False  # only this user's processes may send messages
    fsync: bool = True  # False only for benchmarks, and tests without power cuts

    election_min_s: float = 0.4
    election_max_s: float = 0.8
    heartbeat_s: float = 0.13
    leader_fallback_s: float = 0.8
    link_timeout_s: float = 2.0
    keep_warm_s: float = 0.25  # between hellos while a link is down; else half its timeout
    tick_s: float = 0.02
    barrier_timeout_s: float = 2.0
    barrier_retry_s: float = 0.25
    proposal_ttl_s: float = 5.0  # how long a proposal waits for a leader
    heal_first_s: float = 0.5  # then twice as long each time, up to heal_max_s
    heal_max_s: float = 5.0
    bootstrap_timeout_s: float = 3.0
    inbox_limit: int = 1000
    compact_entries: int = COMPACT_ENTRIES
    batch_bytes: int = 2**20

    def __post_init__(self) -> None:
        self._check_voters()
        self._check_limits()

        if self.keys is not None:
            peers_with_keys = {node for node, _ in self.keys.peers}
            if any(node not in peers_with_keys for node, _ in self.peers):
                raise ValueError("every peer needs a public key")

    def _check_voters(self) -> None:
        """Raise ValueError unless each voter has an id of its own, and a valid address."""
        ids = [self.node_id, *(node for node, _ in self.peers)]
        if not all(ids) or len(set(ids)) != len(ids):
            raise ValueError(f"voters need distinct, non-empty ids: {ids}")

        peer_addresses = [address for _, address in self.peers]
        for address in (self.raft_address, *peer_addresses):
            _, _, port = address.rpartition(":")
            if not port.isdigit() or not 0 < int(port) < 2**16:
                raise ValueError(f"{address!r} is not HOST:PORT")

    def _check_limits(self) -> None:
        """Raise ValueError if the timeouts or the size limits do not fit together."""
        if self.election_min_s <= 3 * self.heartbeat_s:
            raise ValueError("election_min_s must be more than 3 times heartbeat_s")
        if not self.election_min_s < self.election_max_s <= self.link_timeout_s:
            raise ValueError("election_min_s < election_max_s <= link_timeout_s must hold")

        if self.compact_entries < 2 or self.inbox_limit < 1:
            raise ValueError("compact_entries must be at least 2, inbox_limit at least 1")
        if not MAX_FRAME_BYTES < self.batch_bytes <= MAX_MESSAGE_BYTES // 2:
            raise ValueError(
                f"batch_bytes must be from {MAX_FRAME_BYTES + 1} to {MAX_MESSAGE_BYTES // 2}, "
                f"not {self.batch_bytes}"
            )
