"""Detects that a node was given another member's disk, as after mixed-up mounts.

A node never opens another member's store. But if it joined the cluster without its own disk, the
values on that disk would become outdated, so the node refuses to start. Nothing here writes.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator

from tiercluster.node.cold.directory import MEMBER, ForeignDisk, check_member
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.saved_map import examine

from .layout import Layout

LOOK_S = 2.0  # a disk that hangs must not keep its node from starting


def foreign_disks(settings: NodeSettings, layout: Layout | None) -> list[str]:
    """Return an error message for each of this node's disks that belongs to another member.

    A disk may hang, so this waits at most LOOK_S seconds, and returns what was found by then.
    """
    found: list[str] = []
    look = threading.Thread(target=found.extend, args=(_find(settings, layout),), daemon=True)
    look.start()
    look.join(LOOK_S)
    return list(found)


def _find(settings: NodeSettings, layout: Layout | None) -> Iterator[str]:
    nodes = layout.nodes if layout else {0: settings}
    for number, node in nodes.items():
        try:
            if check_member(node.cold_directory, node.id) and layout and not layout.before.disks:
                _check_data_disk(node, layout.settings)
            if layout and layout.before.disks.get(number, "") in map(str, node.cold_dirs):
                _check_not_swapped(node, layout)
        except ForeignDisk as error:
            yield str(error)
        except OSError:  # the node reports a failed disk, and runs without it
            continue


def _check_data_disk(node: NodeSettings, machine: NodeSettings) -> None:
    """Check a store that has outlived its machine's data directory.

    Raises:
        ForeignDisk: That directory belongs on another of the cold disks, which may be missing.
            Starting would found a second cluster there, and empty this store.
    """
    for disk in machine.cold_dirs:
        if disk not in node.cold_dirs and machine.data.absolute().is_relative_to(disk.absolute()):
            raise ForeignDisk(
                f"{node.cold_directory} holds values, but {machine.data} is new: check that {disk} "
                f"is mounted, or empty {node.cold_directory} to start anew"
            )


def _check_not_swapped(node: NodeSettings, layout: Layout) -> None:
    """Check that the disk at a node's earlier --cold-dir was not swapped for another.

    Members may share a disk, so finding another member's store is not enough.

    Raises:
        ForeignDisk: The node's store is gone, and a store that belongs on another disk is there.
    """
    if node.cold_directory.exists():
        return
    disk = node.cold_directory.parent
    members = examine(layout.settings.data).saved.map.present
    elsewhere = {member.id: member.host != node.host for member in members}
    elsewhere |= {shard.id: shard.cold_dirs != node.cold_dirs for shard in layout.nodes.values()}
    for name in sorted(os.listdir(disk)):
        if elsewhere.get(name) and (disk / name / MEMBER).exists():
            raise ForeignDisk(
                f"{disk} holds the values of {name}, and no longer those of {node.id}: check which "
                f"disk is mounted there, or create {node.cold_directory} to start without them"
            )
