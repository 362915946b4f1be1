"""Whether a machine has been given another member's disk, as after mixed-up mounts. Only reads.

The cold process never opens another member's store. But a node that joined without its own disk
would make that one outdated, so it is better not to start.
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
    """Return a sentence with advice for each such disk that is found in time."""
    found: list[str] = []
    look = threading.Thread(target=found.extend, args=(_find(settings, layout),), daemon=True)
    look.start()
    look.join(LOOK_S)
    return list(found)


def _find(settings: NodeSettings, layout: Layout | None) -> Iterator[str]:
    nodes = layout.nodes if layout else {0: settings}
    for number, node in nodes.items():
        try:
            check_member(node.cold_directory, node.id)
            if layout and layout.before.disks.get(number, "") in map(str, node.cold_dirs):
                _check_not_swapped(node, layout)
        except ForeignDisk as error:
            yield str(error)
        except OSError:  # the node reports a failed disk, and runs without it
            continue


def _check_not_swapped(node: NodeSettings, layout: Layout) -> None:
    """Check a --cold-dir that the node has used before. Members may share one.

    Raises:
        ForeignDisk: The node's store is gone, and that of a member of another disk is there.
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
