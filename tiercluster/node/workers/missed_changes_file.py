"""The file in which a stopping node saves the changes that its ledger has missed.

The file is in the data directory. See `node/maintenance/missed_changes.py`.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog

from tiercluster.common.files import replace_file
from tiercluster.node.common.messages import StoreClosed
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap.raft import JournalError
from tiercluster.tiermap.raft.files import largest_reserve, seal, unseal, with_reserve

NAME = "arrears"  # as releases have stored it
MAGIC = b"tcA1"

log = structlog.get_logger("tiercluster.node")


def read_missed_changes(data: Path) -> bytes:
    """Return the saved missed changes, or empty bytes if there are none. A damaged file is removed.

    Raises:
        OSError: The node must not start. A later process might read the file, and could not tell
            that this one had used the ledger without it.
    """
    path = data / NAME
    try:
        return unseal(path, MAGIC, path.read_bytes())
    except FileNotFoundError:
        return b""
    except JournalError:
        log.warning(
            "damage_found",
            what=f"{path} is damaged",
            effect="the file is removed, and persistent values on this node's disk may be "
            "discarded",
            remedy="check `dmesg` for disk errors",
        )
        path.unlink()
        return b""


def save_missed_changes(settings: NodeSettings, closed: StoreClosed) -> StoreClosed:
    """Save the missed changes when the node stops, or delete the file if there are none.

    Returns:
        The report ``closed``, with its entries counted as lost if they depended on the file and it
        could not be written.
    """
    path = settings.data / NAME
    if not closed.missed_changes:
        with suppress(OSError):  # An outdated file is harmless, and only takes space.
            path.unlink()
        return closed

    content = seal(MAGIC, closed.missed_changes)

    def write_file() -> None:
        replace_file(path, content, mode=0o600)

    # If the cold tier's disk was closed cleanly, the file is only a precaution. Otherwise it is
    # essential, and may use the disk space that is reserved for Raft.
    is_essential = not closed.has_marker
    try:
        if is_essential:
            with_reserve(largest_reserve(settings.node_data), write_file)
        else:
            write_file()
    except OSError as error:
        effect = (
            "if the disk is out of service now or at the next start, the values on it may be "
            "discarded"
        )
        log.error("missed_changes_not_saved", error=str(error), effect=effect)
        with suppress(OSError):  # Remove the partial file, because Raft needs the space.
            path.with_suffix(".new").unlink()
        if is_essential:
            return replace(closed, entries=0, lost=closed.lost + closed.entries)
    return closed
