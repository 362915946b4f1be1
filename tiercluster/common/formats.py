"""The versions of everything that is stored on disk, and the file that records them in a directory.

A node's data directory, a cold tier's directory and a local cache each have a file ``formats``:

    {"blocks": 1, "index": 2, ...}

It is read before anything else there, so its name and syntax must never change. No format depends
on the version of the wire protocol. Before you raise a number, read
docs/design/structure.md#formats-on-disk.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterable, Mapping
from typing import Final

from tiercluster.platforms.files import sync_file

from .files import replace_file

FORMATS: Final[Mapping[str, int]] = {
    "blocks": 1,  # node/cold/log.py, node/common/blocks.py
    "copies": 1,  # the `disk_cache` of earlier releases; nodes have recorded it, too
    "embedded": 1,  # embedded/rows.py, embedded/value_files.py
    "hashes": 1,  # node/store/tables/key_hashes.py, and their secret in the map
    "index": 8,  # node/cold/{directory,marker}.py, node/maintenance/{saved_index,missed_changes}.py
    "ledger": 4,  # node/cold/ledger.py, node/store/ledger/; its header has the format of the index
    "map": 4,  # tiermap/{*encoding,format3}.py, node/workers/saved_map.py
    "parts": 1,  # operations/part_files.py
    "raft": 1,  # tiermap/raft/: the journal, snapshot, vote and member files
    "shards": 1,  # cli/run/machine.py
    "values": 2,  # values/, operations/parts.py: keys, slots, encodings, envelopes, manifests
}
OF_NODES: Final = tuple(name for name in FORMATS if name != "embedded")
# The oldest versions that can be read. No release wrote the ones before them.
OLDEST_FORMATS: Final[Mapping[str, int]] = {"index": 7, "ledger": 4, "map": 3}
FORMATS_FILE: Final = "formats"
MAX_FILE_BYTES: Final = 4096  # the most that is read of that file


class UnreadableFormat(OSError):
    """This release cannot read the directory, so it must not change anything in it."""


def check_formats(directory: str | os.PathLike[str]) -> Mapping[str, int]:
    """Return the format versions that a directory records, without changing anything.

    Raises:
        UnreadableFormat: This release cannot read one of the versions.
        OSError: The disk fails.
    """
    versions = _read_versions(os.path.join(directory, FORMATS_FILE))
    for name, version in versions.items():
        # Files of an unknown kind cannot just be ignored. They would miss this release's writes,
        # and the newer release would trust them when it returns.
        if version > FORMATS.get(name, 0):
            our_support = f"reads up to {FORMATS[name]}" if name in FORMATS else "does not know it"
            raise UnreadableFormat(
                f"it was written by a newer tiercluster (format {name!r} is at version {version}, "
                f"and this release {our_support}): upgrade tiercluster, or use another directory"
            )

        if version < OLDEST_FORMATS.get(name, 0):
            raise UnreadableFormat(
                f"it was written by a development version of tiercluster (format {name!r} is at "
                f"version {version}), which no release can read: empty the directory, or use "
                "another one"
            )
    return versions


def record_formats(directory: str | os.PathLike[str], names: Iterable[str] = OF_NODES) -> None:
    """Check a directory's formats, and then durably record this release's versions.

    Call this with the directory's lock, before writing anything else there. It raises the errors of
    `check_formats`.
    """
    current_versions = {name: FORMATS[name] for name in names}
    if check_formats(directory) == current_versions:
        return

    path = os.path.join(directory, FORMATS_FILE)
    content = f"{json.dumps(current_versions)}\n".encode()
    try:
        replace_file(path, content)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not os.path.exists(path):
            raise
        # A full disk must not prevent an upgrade. The old file's block has room for the new text.
        with open(path, "r+b", buffering=0) as file:
            file.write(content)
            file.truncate()
            sync_file(file.fileno())


def _read_versions(path: str) -> Mapping[str, int]:
    """Return the versions in a ``formats`` file, or an empty mapping if it is missing or damaged.

    Ignoring damage is safe, because the data files have their own magic numbers and checksums.
    """
    try:
        with open(path, "rb") as file:
            versions = json.loads(file.read(MAX_FILE_BYTES))
    except FileNotFoundError, NotADirectoryError, ValueError, RecursionError:
        return {}

    if isinstance(versions, dict) and all(type(version) is int for version in versions.values()):
        return versions
    return {}
