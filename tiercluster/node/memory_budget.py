"""A node's memory budget: what its memory limit leaves for buffers, and how much each may take.

    the limit = the processes + the hot and warm tiers + the budget

Every buffer that grows with the load takes its size from `MemoryBudget`. The shares add up to more
than the budget, because a write passes through several buffers in turn, and because clients are
made to wait long before the last resorts are reached. docs/design/connections.md#memory
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields

from tiercluster.common.units import exact_size, short_size

MiB = 2**20

# What a node takes apart from its buffers; measured in docs/concepts/benchmarks.md.
PROCESS_BYTES = 110 * 10**6
EXTRA_SHARD_BYTES = 75 * 10**6
TIER_FACTOR = 1.15  # the memory of a full tier, as a multiple of its size

MIN_BUDGET_BYTES = 128 * MiB  # of each shard; the tiers do not fit if they leave less
AMPLE_BUDGET_BYTES = 2048 * MiB  # from here on, a node behaves as if it had no limit

# The sizes of the buffers with an ample budget.
MAX_RESERVED_BYTES = 24 * MiB  # less than a replica may lag behind (`stream.MAX_BYTES`)
MAX_UNREAD_REQUEST_BYTES = 1024 * MiB
MAX_BACKLOG_BYTES = 256 * MiB
MAX_DELAYED_READ_BYTES = 64 * MiB
MAX_REFUSED_BODY_BYTES = 64 * MiB
MAX_DISK_READ_BYTES = 64 * MiB
MAX_ANSWER_BYTES = 256 * MiB
MAX_DIRECT_PORT_BYTES = 256 * MiB
MAX_DISK_QUEUE_BYTES = 256 * MiB

UNRESERVED_SHARE = 2048  # so 500 clients that write without a reservation take a quarter
TRANSFER_BYTES = 5 * MiB // 4  # of a thread, its buffer and its TLS connection in the disk process


@dataclass(frozen=True, slots=True)
class MemoryShortage:
    """Describes a memory limit that is too low for the tiers. All sizes are for a whole machine.

    Attributes:
        limit_bytes: The memory limit.
        needed_bytes: The lowest limit at which the configured tiers would fit.
        hot_bytes: A size of the hot tier that would fit; 0 if the limit is too low for any.
        warm_bytes: The size of the warm tier that goes with ``hot_bytes``.
    """

    limit_bytes: int
    needed_bytes: int
    hot_bytes: int
    warm_bytes: int

    def counters(self) -> dict[str, int]:
        """Return the counters by which a node's status reports the shortage."""
        return {f"memory_shortage_{name}": size for name, size in asdict(self).items()}

    @classmethod
    def from_counters(cls, counters: Mapping[str, int]) -> MemoryShortage | None:
        """Return the shortage that a node's status reports, or None if it reports none."""
        sizes = {
            field.name: counters.get(f"memory_shortage_{field.name}", 0) for field in fields(cls)
        }
        if not any(sizes.values()):
            return None
        return cls(**sizes)

    def describe(self, node: str) -> str:
        """Return a sentence that explains the shortage to the operator of ``node``."""
        return (
            f"{node} needs {short_size(self.needed_bytes)} of memory for its tiers and buffers, "
            f"but is limited to {short_size(self.limit_bytes)}, so it may be killed as it fills up"
        )

    @property
    def advice(self) -> str:
        """What the operator can do about the shortage."""
        raise_limit = f"raise the memory limit to {exact_size(self.needed_bytes)}"
        if not self.hot_bytes:
            return f"{raise_limit}; even the smallest tiers do not fit the current limit"
        sizes = f"--hot {exact_size(self.hot_bytes)} --warm {exact_size(self.warm_bytes)}"
        return f"restart it with {sizes}, or {raise_limit}"


@dataclass(frozen=True, slots=True)
class MemoryBudget:
    """The memory that one shard may use for buffers, and the size of each buffer in bytes.

    Attributes:
        size_bytes: The budget; None if memory is ample.
        shortage: Set if the tiers leave less than the smallest budget, which is used regardless.
    """

    size_bytes: int | None = None
    shortage: MemoryShortage | None = None

    def _buffer_size(self, share: float, max_bytes: int) -> int:
        """Return a fraction of the budget in bytes, but no more than ``max_bytes``."""
        if self.size_bytes is None:
            return max_bytes
        return min(int(self.size_bytes * share), max_bytes)

    # --- writes -----------------------------------------------------------------------------------

    @property
    def unreserved_bytes(self) -> int | None:
        """How much a client may have in large writes without a reservation; None for no limit."""
        return None if self.size_bytes is None else self.size_bytes // UNRESERVED_SHARE

    @property
    def reserved_bytes(self) -> int:
        """The limit for unanswered writes that have a reservation. Further writes wait."""
        return self._buffer_size(1 / 8, MAX_RESERVED_BYTES)

    @property
    def backlog_bytes(self) -> int:
        """The limit for queued bulk requests. Further requests are served at once."""
        return self._buffer_size(1 / 4, MAX_BACKLOG_BYTES)

    @property
    def refused_body_bytes(self) -> int:
        """The limit for the values of refused writes, which are kept for their retries."""
        return self._buffer_size(1 / 8, MAX_REFUSED_BODY_BYTES)

    @property
    def disk_queue_bytes(self) -> int:
        """The limit for entries queued for the disk, beyond the warm tier. Writers wait sooner."""
        return self._buffer_size(3 / 8, MAX_DISK_QUEUE_BYTES)

    # --- reads ------------------------------------------------------------------------------------

    @property
    def answer_bytes(self) -> int:
        """The limit for answers that clients have not read, on both ports. Further reads wait."""
        return self._buffer_size(1 / 6, MAX_ANSWER_BYTES)

    @property
    def delayed_read_bytes(self) -> int:
        """The limit for read requests that `answer_bytes` delays. Further reads are refused."""
        return self._buffer_size(1 / 8, MAX_DELAYED_READ_BYTES)

    @property
    def disk_read_bytes(self) -> int:
        """The limit for values read for unfinished requests. Above it, answers are partial."""
        return self._buffer_size(1 / 8, MAX_DISK_READ_BYTES)

    def one_answer_bytes(self, max_bytes: int) -> int:
        """Return the limit for the values in one answer. Further keys are left out."""
        return self._buffer_size(1 / 128, max_bytes)

    def transfers(self, most: int) -> int:
        """Return how many parts of large values may be transferred at once, up to ``most``."""
        return self._buffer_size(1 / 8, most * TRANSFER_BYTES) // TRANSFER_BYTES

    # --- last resorts, against clients that do not wait -------------------------------------------

    @property
    def unread_request_bytes(self) -> int:
        """The limit for requests in ZeroMQ's queues. Above it, a connection is closed."""
        return self._buffer_size(1 / 2, MAX_UNREAD_REQUEST_BYTES)

    @property
    def direct_port_bytes(self) -> int:
        """The limit for the direct port's buffers. Above it, connections are closed."""
        return self._buffer_size(1 / 2, MAX_DIRECT_PORT_BYTES)


AMPLE = MemoryBudget()


def plan_budget(
    limit_bytes: int | None, *, hot_bytes: int, warm_bytes: int, shards: int
) -> MemoryBudget:
    """Return the budget of each shard of a machine: the memory that it may use for buffers.

    If the tiers leave too little, the result is the minimum budget, with ``shortage`` set.

    Args:
        limit_bytes: The memory limit that all the shards share; None if there is none.
        hot_bytes: The size of the hot tier, of all shards together.
        warm_bytes: The size of the warm tier, of all shards together.
        shards: The number of shards.
    """
    if limit_bytes is None:
        return AMPLE

    process_bytes = PROCESS_BYTES + (shards - 1) * EXTRA_SHARD_BYTES
    tier_bytes = int(TIER_FACTOR * (hot_bytes + warm_bytes))
    budget_bytes = (limit_bytes - process_bytes - tier_bytes) // shards

    if budget_bytes >= AMPLE_BUDGET_BYTES:
        return AMPLE
    if budget_bytes >= MIN_BUDGET_BYTES:
        return MemoryBudget(budget_bytes)

    shortage = _plan_shortage(
        limit_bytes,
        overhead_bytes=process_bytes + shards * MIN_BUDGET_BYTES,
        hot_bytes=hot_bytes,
        warm_bytes=warm_bytes,
        shards=shards,
    )
    return MemoryBudget(MIN_BUDGET_BYTES, shortage)


def _shrink_tiers(
    hot_bytes: int, warm_bytes: int, available_bytes: int, shards: int
) -> tuple[int, int]:
    """Return sizes in MiB for the hot and warm tiers that fit the memory; zeros if none do."""
    # A tier takes TIER_FACTOR times its nominal size, and needs 1 MiB for each shard.
    total_mib = int(available_bytes / TIER_FACTOR) // MiB
    min_tier_mib = shards
    if total_mib < 2 * min_tier_mib:
        return 0, 0

    # Shrink both tiers in proportion.
    scale = available_bytes / int(TIER_FACTOR * (hot_bytes + warm_bytes))
    hot_mib = int(hot_bytes * scale) // MiB
    warm_mib = int(warm_bytes * scale) // MiB

    # If one tier has become too small, enlarge it at the other's expense.
    if min(hot_mib, warm_mib) < min_tier_mib:
        max_tier_mib = total_mib - min_tier_mib  # leaves the minimum for the other tier
        hot_mib = min(max(hot_mib, min_tier_mib), max_tier_mib)
        warm_mib = total_mib - hot_mib
    return hot_mib, warm_mib


def _plan_shortage(
    limit_bytes: int, *, overhead_bytes: int, hot_bytes: int, warm_bytes: int, shards: int
) -> MemoryShortage:
    """Work out the two remedies for tiers that do not fit: smaller tiers, or a higher limit.

    ``overhead_bytes`` is the least memory that the machine's shards need apart from their tiers.
    """
    tier_bytes = int(TIER_FACTOR * (hot_bytes + warm_bytes))
    available_bytes = limit_bytes - overhead_bytes

    hot_mib, warm_mib = _shrink_tiers(hot_bytes, warm_bytes, available_bytes, shards)
    needed_mib = (overhead_bytes + tier_bytes) // MiB + 1
    return MemoryShortage(
        limit_bytes=limit_bytes,
        needed_bytes=needed_mib * MiB,
        hot_bytes=hot_mib * MiB,
        warm_bytes=warm_mib * MiB,
    )
