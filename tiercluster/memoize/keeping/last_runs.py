"""Remembers, on this machine, the source that a checkout has last run for each function.

There is one private file for each function and each kind of code in its arguments. Losing one only
means that `--since last-run` finds nothing. The text is not trusted either: it counts as a
revision's source only if it has the hashes that the cache has for that revision.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from tiercluster.common import codec
from tiercluster.common.files import state_directory
from tiercluster.memoize.catalog.revisions import PassedCode, Revision
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.platforms.paths import os_path

if TYPE_CHECKING:
    from tiercluster.memoize.code.definitions import Definitions, Source

LAST_RUN: Final = "last-run"  # the value of ``--since``
UNUSED_S: Final = 90 * 24 * 3600.0  # after which a file is removed
MAX_BYTES: Final = 2**26  # a larger file counts as damaged

_TITLES = ("the last run in this checkout", "the last run of other code in this checkout")
# For each run, the hash of its source, and each definition with its path and its name.
_Saved = tuple[tuple[bytes, tuple[tuple[str, str, tuple[str, ...]], ...]], ...]


class Run:
    """The source of one run of a function, as a base."""

    since = LAST_RUN

    def __init__(self, digest: bytes, title: str) -> None:
        self.digest = digest
        self.title = title
        self.texts: dict[tuple[str, str], tuple[str, ...]] = {}  # by path and name

    def select(self, path: str, names: Sequence[str]) -> Definitions | None:
        if not all((path, name) in self.texts for name in names):
            return None
        return {name: self.texts[path, name] for name in names}


class LastRuns:
    """The file with one function's last runs.

    Attributes:
        runs: The last run, and then the one before it that had other code. A user who stops a run
            after an edit still means that one.
    """

    def __init__(self, checkout: str, prefix: str, passed_code: Sequence[PassedCode]) -> None:
        kind = [each.label for each in passed_code]
        name = digest_of([identify_checkout(checkout), prefix, kind]).hex()
        self._path = state_directory() / "last-runs" / name

        self.runs: list[Run] = []
        with suppress(ValueError):  # The file is missing or damaged.
            plain = codec.loads(read_or_empty(str(self._path)), MAX_BYTES, MAX_BYTES)
            saved = codec.form_of(_Saved).unpack(plain)
            for (digest, definitions), title in zip(saved, _TITLES, strict=False):
                run = Run(digest, title)
                run.texts = {(path, name): texts for path, name, texts in definitions}
                self.runs.append(run)

    def renew_if_same(self, revision: Revision) -> bool:
        """Return whether the last run had this revision's source, and if so, mark it as used."""
        if not self.runs or self.runs[0].digest != _hash_source(revision):
            return False
        with suppress(OSError):
            os.utime(self._path)
        return True

    def save(self, revision: Revision, source: Source) -> None:
        """Note a new run."""
        run = Run(_hash_source(revision), _TITLES[0])
        for path, definitions in source.items():
            run.texts |= {(path, name): tuple(texts) for name, texts in definitions.items()}

        # It is the same code if a call has only imported other modules than the one before.
        last_texts = self.runs[0].texts if self.runs else {}
        if all(last_texts.get(place, texts) == texts for place, texts in run.texts.items()):
            run.texts |= last_texts
            self.runs[:1] = [run]
        else:
            self.runs = [run, self.runs[0]]
        plain = [
            [each.digest, [[*place, list(texts)] for place, texts in each.texts.items()]]
            for each in self.runs
        ]

        folder = self._path.parent
        if not folder.is_absolute():  # This user has no home directory.
            return
        temporary = folder / f"{self._path.name}.{os.urandom(8).hex()}"
        try:
            folder.parent.mkdir(0o700, parents=True, exist_ok=True)
            folder.mkdir(0o700, exist_ok=True)
            temporary.write_bytes(codec.dumps(plain))
            temporary.replace(self._path)
            _remove_unused(folder)
        except OSError, UnicodeError:
            # An older run must not pass for the last one.
            for leftover in (temporary, self._path):
                with suppress(OSError):
                    leftover.unlink()


def identify_checkout(checkout: str) -> bytes:
    return os.fsencode(os_path.realpath(checkout))


def _hash_source(revision: Revision) -> bytes:
    return digest_of([(file.path, file.digest) for file in revision.source])


@cache  # once in a process
def _remove_unused(folder: Path) -> None:
    for entry in list(os.scandir(folder)):
        with suppress(OSError):
            if entry.stat().st_mtime < time.time() - UNUSED_S:
                os.unlink(entry.path)
