"""The nodes of a machine, one for each shard: the id, ports, disk and sizes of each.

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
        for number, disk in self.record.disks.items():
            if (was := self.before.disks.get(number, disk)) != disk:
                node = self.nodes[number].id
                old = Path(was, node) if was else self.nodes[number].data / "cold"
                yield (
                    f"{node} now uses another disk and starts with an empty cold tier: remove {old}"
                )
        used = {self.record.disks[number] for number in range(self.count)}
        for idle in (disk for disk in self.settings.cold_dirs if str(disk) not in used):
            yield f"no shard uses {idle}, because each keeps its current disk: increase --shards"


def count_of(settings: NodeSettings) -> int:
    """Return the number of shard processes that the settings ask for.

    ``auto`` means one shard per core, rounded down so that each disk has equally many shards, and
    at least one.
    """
    disks = max(1, len(settings.cold_dirs))
    if settings.shards == AUTO:
        return max(1, min(usable_cores(), MAX_SHARDS) // disks) * disks
    return int(settings.shards or disks)


def problems(settings: NodeSettings) -> Iterator[str]:
    """Yield the reasons why a machine's settings cannot be divided among its shards."""
    disks = settings.cold_dirs
    count = count_of(settings)
    if any(a.is_relative_to(b) or b.is_relative_to(a) for a, b in combinations(disks, 2)):
        yield "cold_dir lists a directory twice, or one inside another"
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
    count = count_of(settings)
    given = [str(disk) for disk in settings.cold_dirs] or [BELOW_DATA]
    disks = _dealt(given, count, before)
    record = Record(disks, min(before.kept, count), before.seeds)
    layout = Layout(settings, count, dict.fromkeys(disks, settings), before, record)
    _check_data(settings, disks)
    if not layout.is_supervised:
        return layout
    _check_ports(settings, max(disks) + 1)
    on_disk = Counter(disks[number] for number in range(count))
    nodes = {
        number: _sized(_placed(settings, number, disk), on_disk[disk], len(on_disk), len(given))
        if number < count
        else _left_over(_placed(settings, number, disk), len(disks))
        for number, disk in disks.items()
    }
    return replace(layout, nodes=nodes)


def _dealt(given: list[str], count: int, before: Record) -> dict[int, str]:
    """Assign a disk to each shard number.

    A shard keeps its disk if that disk is still configured, or if the shard is being retired. Any
    other shard gets the disk with the fewest shards.
    """
    disks = {n: disk for n, disk in before.disks.items() if disk in given or n >= count}
    for number in range(count):
        used = Counter(disk for n, disk in disks.items() if n < count)
        disks.setdefault(number, min(given, key=used.__getitem__))
    return dict(sorted(disks.items()))


def _id_of(settings: NodeSettings, number: int) -> str:
    return f"{settings.id}.{number}" if number else settings.id


def _check_data(settings: NodeSettings, disks: Mapping[int, str]) -> None:
    """Raise ValueError if the data directory is inside the directory of a cold tier.

    A cold tier deletes files in its directory, and a removed shard deletes the whole directory.
    """
    data = Path(os.path.abspath(settings.data))
    for cold in (Path(disk, _id_of(settings, n)) for n, disk in disks.items() if disk):
        if data.is_relative_to(cold):
            raise ValueError(f"{cold} is reserved for a cold tier: choose another --data")


def _placed(settings: NodeSettings, number: int, disk: str) -> NodeSettings:
    first = replace(
        settings,
        shards="",
        shard_of=settings.id,
        cold_dirs=(Path(disk),) if disk else (),
        http=NODE_HTTP if settings.http else "",
    )
    if not number:
        return first
    if len(node := _id_of(settings, number)) > MAX_NODE_ID_CHARS:
        raise ValueError(f"{node} would exceed {MAX_NODE_ID_CHARS} characters: shorten --id")
    return replace(
        first,
        id=node,
        data=settings.data / "shards" / str(number),
        listen=_above(settings.listen, number),
        advertise=_above(settings.advertise, number),
        direct=_above(settings.direct, number),
        raft=_above(settings.raft, number),
        peers=(),
        join="" if settings.map else local_address(settings),
    )


def _sized(node: NodeSettings, on_its_disk: int, used: int, named: int) -> NodeSettings:
    """Give a shard its share of the machine's weight and tier sizes.

    Each disk in use gets an equal share of the keys and the memory, which its shards divide.

    Args:
        node: The shard's settings, still with the sizes of the whole machine.
        on_its_disk: The number of shards on this shard's disk.
        used: The number of disks that have shards.
        named: The number of configured disks. The cold size is divided among all of them, because
            no disk has room for the share of an idle disk.
    """
    shares = on_its_disk * used
    hot, warm = (_share(node, tier, shares) for tier in ("hot", "warm"))
    cold = _share(node, "cold", on_its_disk * named)
    if node.weight / shares < 2 * MIN_WEIGHT:
        raise ValueError(f"weight {node.weight:g} is too small for this many shards")
    return replace(node, hot=hot, warm=warm, cold=cold, weight=node.weight / shares, shares=shares)


def _share(settings: NodeSettings, name: str, shares: int) -> TierSettings:
    tier: TierSettings = getattr(settings, name)
    if tier.capacity_bytes < shares * MiB:
        raise ValueError(
            f"--{name} is divided among the shards, and each needs 1MiB: use {shares}MiB or more"
        )
    return replace(tier, capacity_bytes=tier.capacity_bytes // shares)


def _left_over(node: NodeSettings, shares: int) -> NodeSettings:
    """Return the settings for a shard that must leave because --shards was lowered.

    The shard gets the minimal weight in the hash ring, so that its keys move to other members.
    """
    hot, warm, cold = (
        replace(tier, capacity_bytes=max(MiB, tier.capacity_bytes // shares))
        for tier in (node.hot, node.warm, node.cold)
    )
    return replace(node, hot=hot, warm=warm, cold=cold, weight=MIN_WEIGHT)


def local_address(settings: NodeSettings) -> str:
    """Return the address at which a process on the same machine reaches this node."""
    host, port = addresses.split(settings.listen)
    if addresses.is_wildcard(host):
        host = "::1" if ":" in host else "127.0.0.1"
    return addresses.join(host, port)


def _above(address: str, by: int) -> str:
    if not address:
        return ""
    host, port = addresses.split(address)
    if port + by >= 2**16:
        raise ValueError(f"the shards need {by} ports above {address}: choose a lower one")
    return addresses.join(host, port + by)


def _check_ports(settings: NodeSettings, count: int) -> None:
    wanted = (
        ("listen", settings.listen, count),
        ("direct", settings.direct, count),
        ("raft", settings.raft if settings.has_vote else "", 1),
        ("http", settings.http, 1),
    )
    spans = [(name, *addresses.split(where), size) for name, where, size in wanted if where]
    spans.sort(key=lambda span: span[2])
    for (name, host, first, size), (other, other_host, port, _) in combinations(spans, 2):
        is_same = host == other_host or any(map(addresses.is_wildcard, (host, other_host)))
        if is_same and port < first + size:
            raise ValueError(
                f"with {count} shards, {name} uses ports {first} to {first + size - 1}, but "
                f"{other} is on port {port}: change --{other} or --{name}"
            )
