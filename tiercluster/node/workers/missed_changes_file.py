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
    """Read the changes that the previous process could not write to its ledger (its database).

    The result is empty if there are none, or if the file is damaged. A damaged file is removed.

    Raises:
        OSError: The file cannot be read. The node must not start then: it would change the ledger
            without the file, and a later process could not tell that the file is outdated.
    """
    path = data / NAME
    try:
        return unseal(path, MAGIC, path.read_bytes())  # This verifies the checksum.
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
    """When the node stops, save the changes that have not reached its ledger (its database).

    The ledger misses changes while its disk is failing. Without this file, the next process could
    not tell which of the ledger's entries are outdated, and might have to discard all of them.

    Returns:
        The stop's report ``closed``. If the file was essential but could not be written, the
        report's saved entries are counted as lost.
    """
    if not closed.missed_changes:
        with suppress(OSError):  # An outdated file is harmless, and only takes space.
            (settings.data / NAME).unlink()
        return closed

    # After a clean close of the disk, which leaves a marker, the file is only a precaution.
    is_essential = not closed.has_marker
    is_written = _write(settings, closed.missed_changes, may_use_reserve=is_essential)
    if is_essential and not is_written:
        return replace(closed, entries=0, lost=closed.lost + closed.entries)
    return closed


def _write(settings: NodeSettings, missed_changes: bytes, *, may_use_reserve: bool) -> bool:
    """Write the file, and return whether that has worked. A failure is logged.

    ``may_use_reserve`` allows the use of the emergency disk space that is kept for Raft's log.
    """
    path = settings.data / NAME
    content = seal(MAGIC, missed_changes)

    def write_file() -> None:
        replace_file(path, content, mode=0o600)

    try:
        if may_use_reserve:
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
        return False
    return True
