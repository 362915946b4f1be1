"""The file ``arrears`` in a node's data directory; see `node/maintenance/missed_changes.py`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog

from tiercluster.common.files import replace_file
from tiercluster.node.common.messages import StoreClosed
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap.raft import JournalError
from tiercluster.tiermap.raft.files import largest_reserve, seal, unseal, with_reserve

NAME = "arrears"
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
        log.warning("damage_found", what=f"{path} is damaged")
        path.unlink()
        return b""


def save_missed_changes(settings: NodeSettings, closed: StoreClosed) -> StoreClosed:
    """Replace the file at a stop, and return the report of what is really saved."""
    path = settings.data / NAME
    if not closed.missed_changes:
        with suppress(OSError):  # old missed changes only take space
            path.unlink()
        return closed
    write = partial(replace_file, path, seal(MAGIC, closed.missed_changes), mode=0o600)
    try:
        if closed.has_marker:  # a mere precaution is not worth Raft's reserve
            write()
        else:
            with_reserve(largest_reserve(settings.node_data), write)
    except OSError as error:
        effect = "if the disk is out now or at the next start, its values may be given up"
        log.error("arrears_not_saved", error=str(error), effect=effect)
        with suppress(OSError):  # Raft needs the space
            path.with_suffix(".new").unlink()
        if not closed.has_marker:
            return replace(closed, entries=0, lost=closed.lost + closed.entries)
    return closed
