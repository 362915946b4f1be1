"""Divides a machine among its shards (node processes): each gets an ID, ports, a disk and sizes.

    node 0    ID      the ports        DATA             the vote, if there is one
    node k    ID.k    the ports + k    DATA/shards/k    non-voter

A `Record` in the data directory keeps each node on its disk, and lists the left-over nodes: those
that are no longer wanted because --shards was lowered, but must still hand over their keys.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

from tiercluster.common import addresses
from tiercluster.node.settings import MiB, NodeSettings, TierSettings
from tiercluster.platforms.proc import usable_cores
from tiercluster.tiermap import MAX_NODE_ID_CHARS, MIN_WEIGHT

AUTO = "auto"
MAX_SHARDS = 100  # with more, the client ports would reach the Raft port
BELOW_DATA = ""  # as a disk: the cold tier is inside the data directory
NODE_HTTP = "127.0.0.1:0"  # each node's own HTTP port, which the supervisor queries


@dataclass(frozen=True, slots=True)
class Record:
    """What a machine remembers about its shards from one run to the next.

    Attributes:
        disks: The cold directory of each shard that may be a member, by shard number.
        kept: The lowest --shards since the last completed change. No shard below this number has
            been retired since then.
        seeds: The addresses of the voters, as last seen.
    """

    disks: Mapping[int, str] = field(default_factory=dict)
    kept: int = 1
    seeds: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Layout:
    """How a machine's settings are divided among its shards.

    Attributes:
        settings: The settings of the whole machine.
        count: The wanted number of shards.
        nodes: Each shard's settings, by number. Shards from ``count`` on are left over from an
            earlier run, and will be retired.
        before: The record of the previous run.
        record: The record to save for this run.
    """

    settings: NodeSettings
    count: int
    nodes: Mapping[int, NodeSettings]
    before: Record
    record: Record

    @property
    def is_supervised(self) -> bool:
        return bool(self.settings.shards) or len(self.nodes) > 1

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each shard whose disk has changed, and for each unused disk."""
        for number, disk in self.record.disks.items():
            previous_disk = self.before.disks.get(number, disk)
            if previous_disk == disk:
                continue

            shard = self.nodes[number]
            if previous_disk == BELOW_DATA:
                old_directory = shard.data / "cold"
            else:
                old_directory = Path(previous_disk, shard.id)
            yield (
                f"{shard.id} now uses another disk and starts with an empty cold tier: remove its "
                f"old directory, {old_directory}"
            )

        used_disks = {self.record.disks[number] for number in range(self.count)}
        for path in self.settings.cold_dirs:
            if str(path) not in used_disks:
                yield (
                    f"no shard uses {path}, because each keeps its current disk: increase --shards"
                )


def shard_count_of(settings: NodeSettings) -> int:
    """Return the number of shard processes that the settings ask for.

    ``auto`` means one shard per core, rounded down so that each disk has equally many shards, and
    at least one.
    """
    disk_count = max(1, len(settings.cold_dirs))
    if settings.shards == AUTO:
        cores = min(usable_cores(), MAX_SHARDS)
        shards_per_disk = max(1, cores // disk_count)
        return shards_per_disk * disk_count
    return int(settings.shards) if settings.shards else disk_count


def problems(settings: NodeSettings) -> Iterator[str]:
    """Yield the reasons why a machine's settings cannot be divided among its shards."""
    disks = settings.cold_dirs
    count = shard_count_of(settings)
    disks_overlap = any(
        first.is_relative_to(second) or second.is_relative_to(first)
        for first, second in combinations(disks, 2)
    )

    if disks_overlap:
        yield "--cold-dir (the cold_dir setting) lists a directory twice, or one inside another"
    elif len(disks) > MAX_SHARDS:
        yield f"cold_dir: at most {MAX_SHARDS} disks can be used"
    elif count < len(disks):
        yield f"each shard has one disk: {len(disks)} disks need --shards {len(disks)} or more"
    else:
        try:
            lay_out(settings, Record())
        except ValueError as error:
            yield str(error)


def lay_out(settings: NodeSettings, before: Record) -> Layout:
    """Divide a machine's settings among its shards, given the record of the previous run.

    Raises:
        ValueError: A shard cannot get a valid ID, directory, port or size.
    """
    count = shard_count_of(settings)
    configured_disks = [str(disk) for disk in settings.cold_dirs] or [BELOW_DATA]
    disk_by_shard = _assign_disks(configured_disks, count, before)

    # The data directory must not be inside the directory of a cold tier. A cold tier deletes
    # files in its directory, and a removed shard deletes the whole directory.
    data = Path(os.path.abspath(settings.data))
    for number, disk in disk_by_shard.items():
        cold = Path(disk, _shard_id(settings, number))
        if disk != BELOW_DATA and data.is_relative_to(cold):
            raise ValueError(
                f"{cold} is reserved for a cold tier: choose a --data directory outside it"
            )

    record = Record(disks=disk_by_shard, kept=min(before.kept, count), seeds=before.seeds)
    nodes = dict.fromkeys(disk_by_shard, settings)
    layout = Layout(settings, count, nodes, before, record)
    if not layout.is_supervised:  # A single process uses the machine's settings unchanged.
        return layout

    _check_ports(settings, max(disk_by_shard) + 1)
    shards_per_disk = Counter(disk_by_shard[number] for number in range(count))
    shards = {}
    for number, disk in disk_by_shard.items():
        shard = _derive_shard_settings(settings, number, disk)
        if number < count:
            shards[number] = _divide_capacity(
                shard,
                shards_on_disk=shards_per_disk[disk],
                used_disks=len(shards_per_disk),
                configured_disks=len(configured_disks),
            )
        else:
            shards[number] = _shrink_for_retirement(shard, shard_count=len(disk_by_shard))
    return replace(layout, nodes=shards)


def _assign_disks(configured_disks: list[str], count: int, before: Record) -> dict[int, str]:
    """Assign a disk to each shard number. Shards numbered ``count`` or higher are being retired.

    A shard keeps its disk if that disk is still configured, or if the shard is being retired. Any
    other shard gets the disk with the fewest shards.
    """
    disk_by_shard = {
        number: disk
        for number, disk in before.disks.items()
        if disk in configured_disks or number >= count
    }

    for number in range(count):
        if number not in disk_by_shard:
            shard_counts = Counter(disk for other, disk in disk_by_shard.items() if other < count)
            disk_by_shard[number] = min(configured_disks, key=lambda disk: shard_counts[disk])
    return dict(sorted(disk_by_shard.items()))


def _shard_id(settings: NodeSettings, number: int) -> str:
    return f"{settings.id}.{number}" if number else settings.id


def _derive_shard_settings(settings: NodeSettings, number: int, disk: str) -> NodeSettings:
    """Derive a shard's ID, directories and ports from the settings of its machine.

    Shard 0 keeps the machine's ID and ports. Each other shard adds its number to the ports, and
    joins the cluster through shard 0 unless the tier map is stored in etcd.
    """
    first = replace(
        settings,
        shards="",
        shard_of=settings.id,
        cold_dirs=(Path(disk),) if disk else (),
        http=NODE_HTTP if settings.http else "",
    )
    if number == 0:
        return first

    node = _shard_id(settings, number)
    if len(node) > MAX_NODE_ID_CHARS:
        raise ValueError(
            f"the shard ID {node} would exceed {MAX_NODE_ID_CHARS} characters: shorten --id"
        )
    return replace(
        first,
        id=node,
        data=settings.data / "shards" / str(number),
        listen=_offset_port(settings.listen, number),
        advertise=_offset_port(settings.advertise, number),
        direct=_offset_port(settings.direct, number),
        raft=_offset_port(settings.raft, number),
        peers=(),
        join="" if settings.map else local_address(settings),
    )


def _divide_capacity(
    node: NodeSettings, *, shards_on_disk: int, used_disks: int, configured_disks: int
) -> NodeSettings:
    """Give a shard its share of the machine's weight and tier sizes.

    Each disk in use gets an equal share of the keys and the memory, which its shards divide.

    Args:
        node: The shard's settings, still with the sizes of the whole machine.
        shards_on_disk: The number of shards on this shard's disk.
        used_disks: The number of disks that have shards.
        configured_disks: The number of all disks. The cold size is divided among all of them,
            because no disk has room for the share of an idle disk.
    """
    shares = shards_on_disk * used_disks
    hot = _divide_tier(node, "hot", shares)
    warm = _divide_tier(node, "warm", shares)
    cold = _divide_tier(node, "cold", shards_on_disk * configured_disks)

    weight = node.weight / shares
    if weight < 2 * MIN_WEIGHT:
        raise ValueError(
            f"weight {node.weight:g} is too small for this many shards: increase --weight, or "
            "reduce --shards"
        )
    return replace(node, hot=hot, warm=warm, cold=cold, weight=weight, shares=shares)


def _divide_tier(settings: NodeSettings, name: str, shares: int) -> TierSettings:
    """Return the settings of the named tier, with its capacity divided by ``shares``."""
    tier: TierSettings = getattr(settings, name)
    if tier.capacity_bytes < shares * MiB:
        raise ValueError(
            f"--{name} is divided among the shards, and each needs 1MiB: set --{name} to "
            f"{shares}MiB or more"
        )
    return replace(tier, capacity_bytes=tier.capacity_bytes // shares)


def _shrink_for_retirement(node: NodeSettings, shard_count: int) -> NodeSettings:
    """Return the settings for a shard that must leave because --shards was lowered.

    The shard gets the minimal weight in the hash ring, so that its keys move to other members.
    """
    hot, warm, cold = (
        replace(tier, capacity_bytes=max(MiB, tier.capacity_bytes // shard_count))
        for tier in (node.hot, node.warm, node.cold)
    )
    return replace(node, hot=hot, warm=warm, cold=cold, weight=MIN_WEIGHT)


def local_address(settings: NodeSettings) -> str:
    """Return the address at which a process on the same machine reaches this node."""
    host, port = addresses.split(settings.listen)
    if addresses.is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return addresses.join(host, port)


def _offset_port(address: str, offset: int) -> str:
    """Add ``offset`` to the port of an address. An empty (unused) address stays empty."""
    if not address:
        return ""

    host, port = addresses.split(address)
    if port + offset >= 2**16:
        raise ValueError(f"the shards need {offset} ports above {address}: choose a lower port")
    return addresses.join(host, port + offset)


class _PortRange(NamedTuple):
    """The consecutive ports that one setting occupies for all shards."""

    setting: str
    host: str
    first: int
    last: int


def _check_ports(settings: NodeSettings, count: int) -> None:
    """Raise ValueError if the port ranges of two settings overlap with ``count`` shards."""
    required_ports = (
        ("listen", settings.listen, count),
        ("direct", settings.direct, count),
        ("raft", settings.raft if settings.has_vote else "", 1),
        ("http", settings.http, 1),
    )
    ranges = []
    for setting, address, port_count in required_ports:
        if address:
            host, port = addresses.split(address)
            ranges.append(_PortRange(setting, host, first=port, last=port + port_count - 1))
    ranges.sort(key=lambda port_range: port_range.first)

    for lower, upper in combinations(ranges, 2):
        has_wildcard = addresses.is_wildcard(lower.host) or addresses.is_wildcard(upper.host)
        is_same_host = lower.host == upper.host or has_wildcard
        if is_same_host and upper.first <= lower.last:
            raise ValueError(
                f"with {count} shards, {lower.setting} uses ports {lower.first} to {lower.last}, "
                f"but {upper.setting} is on port {upper.first}: "
                f"change --{upper.setting} or --{lower.setting}"
            )
