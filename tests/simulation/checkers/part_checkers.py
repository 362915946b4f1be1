"""What the disks must hold of large values: enough copies, nothing else, and no more than fits."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from tests.simulation.models.loop import Loop
from tests.simulation.models.node_model import SimNode
from tiercluster.cluster.large.placement import PartPlacement
from tiercluster.operations.part_files import file_bytes
from tiercluster.operations.parts import Part
from tiercluster.tiermap import TierMap

from . import internals
from .promises import Violation

LEFT = "no part is left behind"
COPIED = "a large value has its copies"
FITS = "a disk stays within its size"
LOOK_S = 0.05
OVER_LOOKS = 12  # in a row: files give way to a growing log only afterwards


def judge_files(nodes: list[SimNode], tier_map: TierMap, readable: Collection[Part]) -> None:
    """Check the files of a healthy, idle cluster against the parts of all readable values."""
    placement = PartPlacement(tier_map)
    lacking = {
        part: [n for n in nodes if n.name in placement.holders(part) and not _has(n, part)]
        for part in readable
    }
    for part, holders in lacking.items():
        for node in holders:
            if _has_room(node, part):
                raise Violation(COPIED, f"{node.name} lacks {part.name} of {part.key!r}")
    for node in nodes:
        for part, why in _left_behind(node, placement, lacking):
            raise Violation(LEFT, f"{node.name} has {part.name} of {part.key!r}: {why}")


def _has(node: SimNode, part: Part) -> bool:
    file = node.disk.files.get(part.name)
    return file is not None and file.is_whole and part in internals.parts(node)


def _has_room(node: SimNode, part: Part) -> bool:
    """Return whether the part fits into the half of the disk that files can always claim."""
    return node.disk.file_bytes + file_bytes(part) <= internals.cold_capacity(node) / 2


def _left_behind(
    node: SimNode, placement: PartPlacement, lacking: dict[Part, list[SimNode]]
) -> Iterator[tuple[Part, str]]:
    held = internals.parts(node)
    for file in node.disk.files.values():
        if file.part not in held:
            yield file.part, "a file that the node does not know"
    for part in held:
        if part not in lacking:
            yield part, "nobody can read its value"
        elif not _has(node, part):
            yield part, "its file is missing or incomplete"
        elif node.name not in placement.holders(part) and not lacking[part]:
            yield part, "all its holders have it"


def watch_size(loop: Loop, node: SimNode, looks: int = 0) -> None:
    """Keep checking that a disk does not stay overfull while its node can remove files."""
    used_bytes = node.disk.used_bytes
    max_bytes = node.settings.cold.capacity_bytes
    is_able = node.is_running and not node.disk.is_sick and internals.uses_all_tiers(node)
    is_able = is_able and internals.has_decided_on_disk(node)
    looks = looks + 1 if is_able and used_bytes > max_bytes else 0
    if looks > OVER_LOOKS:
        raise Violation(FITS, f"{node.name} has {used_bytes} bytes on a disk of {max_bytes}")
    loop.after(LOOK_S, watch_size, loop, node, looks)
