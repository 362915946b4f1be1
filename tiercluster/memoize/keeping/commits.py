"""Reads the commits of a checkout, and the files in them, through the program ``git``.

Only commands and `explain` get here. A call of a cached function never runs git.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

from tiercluster.errors import UnknownRef
from tiercluster.memoize.code.definitions import Definitions, SourceText, source_text_of
from tiercluster.memoize.code.libraries import read_or_empty
from tiercluster.memoize.code.origins import is_installed
from tiercluster.platforms.paths import os_path, slashed

MAX_COMMITS: Final = 1000  # that are searched for results; ``--since`` can name an older one
FETCH_HISTORY: Final = "run `git fetch --unshallow`, or set `fetch-depth: 0` in GitHub Actions"


class Repository:
    """The git repository that contains a checkout. Its methods raise `UnknownRef` if git fails."""

    def __init__(self, checkout: str) -> None:
        self._checkout = checkout
        self._blobs_by_path: dict[str, dict[str, str]] = {}
        self._texts_by_blob: dict[str, SourceText] = {}
        self._named_commits: dict[str, Commit] = {}

    @cached_property
    def history(self) -> list[Commit]:
        """``HEAD`` and its ancestors. Each commit comes before its parents."""
        return self._list_commits(
            "--ignore-missing", "--topo-order", f"--max-count={MAX_COMMITS}", "HEAD"
        )

    @cached_property
    def is_shallow(self) -> bool:
        return self._git("rev-parse", "--is-shallow-repository").strip() == b"true"

    def find(self, ref: str) -> Commit:
        if ref not in self._named_commits:
            commits = self._list_commits(
                "--ignore-missing", "--max-count=1", "--end-of-options", f"{ref}^{{commit}}"
            )
            if not commits:
                remedy = f"Fetch its branch, and {FETCH_HISTORY}" if self.is_shallow else "Fetch it"
                raise UnknownRef(f"this clone has no commit {ref}. {remedy}, or correct the name")
            self._named_commits[ref] = commits[0]
        return self._named_commits[ref]

    def read(self, commit: Commit, path: str) -> SourceText | None:
        """Return a file in a commit. A file that git does not track is the same in all commits."""
        file = os_path.realpath(os_path.join(self._checkout, path))
        if not Path(file).is_relative_to(self._root):
            return _read_untracked(file)

        # Ask for the file in all commits at once, since a search may need many of them.
        name = slashed(os_path.relpath(file, self._root))
        blobs = self._blobs_by_path.setdefault(name, {})
        if commit.id not in blobs:
            ids = [each.id for each in (commit, *self.history)]
            questions = os.fsencode("".join(f"{each}:{name}\n" for each in ids))
            answers = self._git("cat-file", "--batch-check=%(objectname)", stdin=questions)
            blobs.update(zip(ids, os.fsdecode(answers).splitlines(), strict=False))

        blob = blobs.get(commit.id, "")
        if not blob.isalnum():  # Git has answered that the file is missing.
            is_tracked = any(answer.isalnum() for answer in blobs.values())
            return None if is_tracked else _read_untracked(file)
        if blob not in self._texts_by_blob:
            self._texts_by_blob[blob] = source_text_of(self._git("cat-file", "blob", blob))
        return self._texts_by_blob[blob]

    def list_changed_files(self, commit: Commit) -> set[str]:
        """Return the real paths of the files that differ between a commit and the working copy."""
        names = self._git("diff", "--name-only", "--no-renames", "--no-relative", "-z", commit.id)
        return {os_path.join(self._root, name) for name in os.fsdecode(names).split("\0") if name}

    @cached_property
    def _root(self) -> str:
        return os_path.realpath(os.fsdecode(self._git("rev-parse", "--show-toplevel").rstrip()))

    def _list_commits(self, *arguments: str) -> list[Commit]:
        output = self._git("rev-list", "--format=%H %P%x00%s", *arguments, "--")
        commits = []
        for line in output.decode(errors="replace").split("\n"):
            ids, separator, subject = line.partition("\0")
            if separator:
                commit_id, *parents = ids.split()
                commits.append(Commit(self, commit_id, parents, subject))
        return commits

    def _git(self, *arguments: str, stdin: bytes = b"") -> bytes:
        command = ["git", "-C", self._checkout, *arguments]
        try:
            done = subprocess.run(command, input=stdin, capture_output=True, check=False)
        except OSError as error:
            raise UnknownRef(f"git is needed to read the old code: {error}") from error
        if done.returncode:
            raise UnknownRef(f"git has failed: {done.stderr.decode(errors='replace').strip()}")
        return done.stdout


class Commit:
    """A commit, as a base."""

    def __init__(
        self, repository: Repository, commit_id: str, parents: list[str], subject: str
    ) -> None:
        self._repository = repository
        self.id = commit_id
        self.parents = parents
        self.since = commit_id[:12]
        self.title = f"commit {self.since} ({subject})"

    def select(self, path: str, names: Sequence[str]) -> Definitions | None:
        text = self._repository.read(self, path)
        return None if text is None else text.select(names)

    @cached_property
    def changed_files(self) -> set[str]:
        return self._repository.list_changed_files(self)


def is_in_git(checkout: str) -> bool:
    """Return whether a checkout is in a repository, without running git."""
    if not checkout or is_installed(checkout):
        return False
    return any((folder / ".git").exists() for folder in (Path(checkout), *Path(checkout).parents))


def _read_untracked(file: str) -> SourceText | None:
    return source_text_of(read_or_empty(file)) if file.endswith(".py") else None
