"""The names under which a local cache knew a script before its project got the present one.

``git init``, the first commit, a remote and a pyproject.toml each give a script another `Home`, and
so other keys. The cache's file ``scripts`` has a row for each path and each name that it has had.
See docs/decisions/0087-colleagues-and-laptops.md.
"""

from __future__ import annotations

import os
from contextlib import closing, suppress
from functools import lru_cache
from pathlib import Path
from struct import Struct
from typing import TYPE_CHECKING, Final

from tiercluster.common.files import OpenFile
from tiercluster.errors import Unavailable
from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.memoize.code.projects import MAX_HOMES, Home, possible_homes
from tiercluster.platforms.portable import system

if TYPE_CHECKING:
    from tiercluster.store.local_directory import LocalDirectory

MAX_ROWS: Final = 4096  # then the file begins anew

_ROW = Struct("8s8s")  # the hashes of a path and of a name
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_APPEND | system.O_NOFOLLOW | system.O_NONBLOCK


@lru_cache(MAX_HOMES)
def former_homes(directory: LocalDirectory, home: Home) -> list[Home]:
    """Note a script's home in a local cache, and return the earlier ones that are its alone."""
    here = _hash(home.path)
    present = _hash(home.name)
    try:
        held = directory.held()
        rows = _add_row(held.path / "scripts", (here, present))
    except (OSError, Unavailable):
        return []
    names = {name for path, name in rows if path == here}
    # Another script with a former name may belong to another project, such as a template. One with
    # the present name may have invalidated results, and cannot know of those under former names.
    if any(name in names for path, name in rows if path != here):
        return []
    former = names - {present}
    return [one for one in dict.fromkeys(possible_homes(home.path)) if _hash(one.name) in former]


def _add_row(path: Path, row: tuple[bytes, bytes]) -> set[tuple[bytes, bytes]]:
    """Append a row to the file unless it is there, and return all rows."""
    with closing(OpenFile(path, _FLAGS)) as file:
        data = file.read_at(0, MAX_ROWS * _ROW.size)
        count, torn = divmod(len(data), _ROW.size)
        # A write to a hard link would also change a file outside the cache.
        if count < MAX_ROWS and not torn and file.stat().st_nlink <= 1:
            rows = set(_ROW.iter_unpack(data))
            if row not in rows:
                with suppress(OSError):  # on a full disk, invalidations still need the other rows
                    os.lseek(file.descriptor, 0, os.SEEK_END)  # Windows ignores O_APPEND here
                    os.write(file.descriptor, _ROW.pack(*row))
            return rows | {row}
    path.unlink()
    return _add_row(path, row)


def _hash(text: str) -> bytes:
    return digest_of(os.fsencode(text))[: _ROW.size // 2]
