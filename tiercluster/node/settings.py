"""The settings of one node. They are immutable, and validated when they are created.

The command line reads them once, and passes them down to the node's components.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from tiercluster.common.addresses import is_wildcard, split
from tiercluster.common.units import check_tier_size
from tiercluster.tiermap import (
    DEFAULT_REPLICAS,
    MAX_ADDRESS_BYTES,
    MAX_ID_BYTES,
    MAX_REPLICAS,
    ON_ETCD,
    Voters,
    check_domain_name,
    check_node_id,
)

from .memory_budget import AMPLE, MemoryBudget

MiB = 2**20
COLD_TIMEOUT_S = 3.0  # how long a join waits for a cold store that has reported no marker
COLD_DEADLINES = 12  # or this many times the cold store's deadline, if that is longer
DIRECT_PORT_OFFSET = 100  # from the default direct port up to the client port
NOT_CONFIGURABLE = {"is_derived": True}  # `start` fills it in


@dataclass(frozen=True, slots=True)
class TierSettings:
    """Limits and breaker of one tier. Failures are counted in a sliding window."""

    capacity_bytes: int
    trip_failures: int
    trip_rate: float = 0.5
    window_s: float = 10.0
    cooldown_s: float = 1.0
    deadline_s: float = 0.25  # for one operation; a slower one is a failure

    def __post_init__(self) -> None:
        check_tier_size(self.capacity_bytes)
        if self.trip_failures < 1 or not 0 < self.trip_rate <= 1:
            raise ValueError("trip_failures must be at least 1, trip_rate above 0 and at most 1")
        if self.window_s <= 0 or self.deadline_s <= 0:
            raise ValueError("window_s and deadline_s must be above 0")


@dataclass(frozen=True, slots=True)
class RecoverySettings:
    """When tiers are probed, and how one returns to service after a failure."""

    routine_probe_s: float = 10.0  # between probes of a tier that is in use
    probe_interval_s: float = 0.5
    successes: int = 3
    stable_s: float = 1.0
    hold_down_s: float = 1.0  # doubles with each relapse
    hold_down_max_s: float = 300.0
    jitter: float = 0.1
    latch_relapses: int = 10  # in an hour; after that only an operator can restore it
    latch_window_s: float = 3600.0
    attempt_timeout_s: float = 2.0  # for a proposal to be committed

    def __post_init__(self) -> None:
        if self.successes < 1:
            raise ValueError(
                "successes must be at least 1: a tier returns to service only after it passes a "
                "health check"
            )
        if self.hold_down_s <= 0 or self.latch_window_s <= 0:
            raise ValueError("hold_down_s and latch_window_s must be above 0")
        if self.routine_probe_s <= 0:
            raise ValueError("routine_probe_s must be above 0")


@dataclass(frozen=True, slots=True)
class DetectorSettings:
    """Heartbeats, lease and failure detection."""

    # docs/internals/protocol.md says how they fit together.
    heartbeat_s: float = 0.1
    lease_s: float = 0.4
    down_after_s: float = 0.5
    quorum_grace_s: float = 0.4  # without a lease or pongs, until the node reports a minority
    stall_s: float = 0.3  # a gap this long means that we were paused, not the others
    rejoin_max_s: float = 20.0  # the longest rejoin delay of a flapping node

    def __post_init__(self) -> None:
        if self.heartbeat_s <= 0 or self.stall_s <= 0:
            raise ValueError("heartbeat_s and stall_s must be above 0")
        if not self.heartbeat_s * 2 <= self.lease_s < self.down_after_s:
            raise ValueError(
                "lease_s must be at least twice heartbeat_s, and less than down_after_s"
            )

    @property
    def rarest_beats(self) -> int:
        """The longest interval between lease renewals, in heartbeats.

        An idle node or a large cluster uses this interval to save pings. It is 2 if a lease then
        still survives one late ping, and otherwise 1.
        """
        has_slack = 4 * self.heartbeat_s <= self.lease_s
        return 2 if has_slack else 1

    @property
    def longest_gap_s(self) -> float:
        """The longest time between two loop iterations that does not count as a stall.

        This allows for an idle shard, which sleeps between heartbeats.
        """
        return max(self.stall_s, (self.rarest_beats + 0.5) * self.heartbeat_s)


@dataclass(frozen=True, slots=True)
class SlownessSettings:
    """What happens to a disk that works, but much more slowly than those of its peers."""

    eject: bool = True  # False: only report it


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """All settings of one node."""

    id: str = "n1"
    listen: str = "127.0.0.1:7701"
    advertise: str = ""  # where others reach this node, if not at `listen`
    direct: str = ""  # host:port for direct connections; empty: see `default_direct_port`
    raft: str = "127.0.0.1:7801"
    http: str = ""  # host:port; empty: no HTTP
    http_shows_names: bool = False  # of namespaces and functions, although applications have rights
    data: Path = Path("tiercluster-data")
    shards: str = ""  # member processes on this machine: a number or "auto"; empty: this one only
    cold_dirs: tuple[Path, ...] = ()  # the disks; empty: below `data`
    cluster: str = "default"  # name; nodes of other clusters are refused
    peers: tuple[tuple[str, str], ...] = ()  # every other voter: (id, raft host:port)
    join: str = ""  # client addresses of members of a running cluster, with commas between
    vote: bool = True  # the autopilot may make this joining node a voter
    map: str = ""  # etcd://HOST:2379/NAME, to keep the map in etcd instead of Raft
    map_secrets: Path | None = None  # directory with the etcd credentials
    host: str = ""  # the name of the machine; empty: the node shares no machine
    zone: str = ""  # the rack or availability zone of that machine; empty: not known
    weight: float = 1.0
    allow_faults: bool = False
    # For how long a member must serve before the autopilot gives it a vote.
    stable_s: float = field(default=5.0, metadata=NOT_CONFIGURABLE)
    insecure: bool = False  # without keys, serve other users and other machines too
    credentials: Path | None = None  # directory created by `tiercluster keygen`
    max_unavailable: float = 1 / 3
    replicas: int = DEFAULT_REPLICAS
    stop_grace_s: float = 5.0
    stop_together_s: float = 2.0  # wait for other members to stop too, if a handover is costly
    stay_after_stop: bool = False  # `tiercluster stop` leaves the process running, until a signal
    start_wait_s: float = 60.0  # for late members, when a stopped cluster starts
    discovery_wait_s: float = 1.0  # for other members to find the only voter, before it serves
    hot: TierSettings = field(default_factory=lambda: TierSettings(64 * MiB, 5))
    warm: TierSettings = field(default_factory=lambda: TierSettings(64 * MiB, 10))
    cold: TierSettings = field(default_factory=lambda: TierSettings(256 * MiB, 15))
    recovery: RecoverySettings = field(default_factory=RecoverySettings)
    detector: DetectorSettings = field(default_factory=DetectorSettings)
    slowness: SlownessSettings = field(default_factory=SlownessSettings)
    # Under a supervisor: the id of the machine's first member.
    shard_of: str = field(default="", metadata=NOT_CONFIGURABLE)
    # The machine's weight and disk space, as a multiple of this node's.
    shares: int = field(default=1, metadata=NOT_CONFIGURABLE)
    memory: MemoryBudget = field(default=AMPLE, metadata=NOT_CONFIGURABLE)

    @property
    def key_name(self) -> str:
        """The name of this node's security key. All shards of a machine share one key."""
        return self.shard_of or self.id

    @property
    def is_private(self) -> bool:
        """Whether the node serves only the user who started it, as it does by default."""
        return self.credentials is None and not self.insecure

    @property
    def default_direct_port(self) -> int | None:
        """The direct port to try if ``direct`` is not set; None if there is no such number."""
        _, client_port = split(self.listen)
        port = client_port - DIRECT_PORT_OFFSET
        is_needed_otherwise = any(other.endswith(f":{port}") for other in (self.raft, self.http))
        return None if port <= 0 or is_needed_otherwise else port

    @property
    def node_data(self) -> Path:
        """The ``--data`` directory of the whole node, which may consist of several shards."""
        is_first_shard = self.shard_of in ("", self.id)
        if is_first_shard:
            return self.data
        return self.data.parent.parent  # The other shards live in DATA/shards/N.

    @property
    def cold_open_s(self) -> float:
        """How long to wait for the disk's first response after the cold process has started."""
        return max(COLD_TIMEOUT_S, COLD_DEADLINES * self.cold.deadline_s)

    @property
    def cold_directory(self) -> Path:
        """The directory of this member's cold tier. Each member uses exactly one disk."""
        return self.cold_dirs[0] / self.id if self.cold_dirs else self.data / "cold"

    @property
    def address(self) -> str:
        """The address that the tier map advertises to clients and members."""
        return self.advertise or self.listen

    @property
    def joins_through(self) -> str:
        """The addresses of the members through which this node joins; empty for a voter.

        With ``peers``, ``join`` is only a fallback for an empty disk, as the voters may have
        changed.
        """
        return "" if self.peers else self.join

    @property
    def has_vote(self) -> bool:
        """Whether this node is a Raft voter."""
        return not self.joins_through and not self.map

    @property
    def raft_address(self) -> str:
        """The address that other voters connect to if this node votes."""
        if self.map:
            return ON_ETCD

        raft_host, _, raft_port = self.raft.rpartition(":")
        if not is_wildcard(raft_host):
            return self.raft

        # Nobody can connect to a wildcard such as 0.0.0.0, so use the host that clients use.
        advertised_host, _, _ = self.address.rpartition(":")
        return f"{advertised_host}:{raft_port}"

    @property
    def voters(self) -> Voters:
        """The ids and Raft addresses of this node and its peers; empty if it does not vote."""
        if not self.has_vote:
            return ()
        return tuple(sorted([(self.id, self.raft_address), *self.peers]))

    def is_sole_voter(self, known: Voters = ()) -> bool:
        """Return whether only this node votes, and so could run a cluster without other nodes.

        Args:
            known: The voters according to a tier map. If empty, these settings decide.
        """
        voters = known or self.voters
        voter_ids = [node for node, _ in voters]
        return voter_ids == [self.id]

    def __post_init__(self) -> None:
        """Raise `ValueError` if a setting is invalid, or conflicts with another."""
        check_node_id(self.id)
        for node, _ in self.peers:
            check_node_id(node)
        check_domain_name(self.host)
        check_domain_name(self.zone)

        # These texts become part of the tier map, which limits their size.
        for name, text, max_bytes in (
            ("cluster_name", self.cluster, MAX_ID_BYTES),
            ("the address of this node", self.address, MAX_ADDRESS_BYTES),
        ):
            try:
                size_bytes = len(text.encode())
            except UnicodeEncodeError:
                raise ValueError(f"{name} must be valid UTF-8") from None
            if size_bytes > max_bytes:
                raise ValueError(f"{name} must be at most {max_bytes} bytes long, not {size_bytes}")

        if not 0 < self.max_unavailable <= 1:
            raise ValueError("max_unavailable must be above 0 and at most 1")
        if not 1 <= self.replicas <= MAX_REPLICAS:
            raise ValueError(f"replicas must be from 1 to {MAX_REPLICAS}")

        # A node gets the tier map in exactly one way: from etcd, as a Raft voter, or from a member.
        if self.map and (self.join or self.peers):
            raise ValueError(
                "use only one of --map (etcd), --peer (a voter) and --join (a non-voter)"
            )
        if not self.vote and not self.joins_through:
            raise ValueError("--no-vote requires --join, and cannot be combined with --peer")
        if self.map_secrets and not self.map:
            raise ValueError("--map-secrets requires --map: add --map, or remove --map-secrets")

        if self.weight <= 0:
            raise ValueError("weight must be above 0")
