"""Finds the *base*: the commit or the last run whose code has computed a function's results.

A revision is at a base if the base has the very definitions whose hashes the revision lists. So the
old side of a diff is always the code that has run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from tiercluster.errors import UnknownRef
from tiercluster.memoize.catalog.revisions import Revision
from tiercluster.memoize.code.definitions import Definitions, Source, hash_definitions

from .commits import FETCH_HISTORY, Repository, is_in_git
from .last_runs import LAST_RUN, LastRuns
from .revisions import NOTEBOOK
from .working_copy import WorkingCopy


class Base(Protocol):
    """A place that has source code.

    Attributes:
        since: The value of ``--since`` that names it, if one is needed.
        title: Its name in messages.
    """

    @property
    def since(self) -> str | None: ...

    @property
    def title(self) -> str: ...

    def select(self, path: str, names: Sequence[str]) -> Definitions | None: ...


class SameCode:
    """The working copy, as the base after only libraries or data have changed."""

    since = None
    title = "the results were stored"

    def __init__(self, working_copy: WorkingCopy) -> None:
        self.select = working_copy.select


class Old(NamedTuple):
    """A revision at a base.

    Attributes:
        prefix: The start of the function's keys at that time.
    """

    revision: Revision
    prefix: str
    base: Base
    source: Source


type Candidates = Mapping[Revision, str]  # each with the prefix of its function's keys


class Bases:
    """Finds the old code for the functions of one command.

    Args:
        since: The user's ``--since``, if any.
        may_run_git: If not, a git checkout has no base, apart from the same code.
    """

    def __init__(self, since: str | None = None, *, may_run_git: bool = True) -> None:
        self.since = since
        self._may_run_git = may_run_git
        self._repositories: dict[str, Repository] = {}
        self._hashes: dict[tuple[tuple[str, tuple[str, ...]], ...], bytes] = {}

    def find(self, checkout: str, candidates: Candidates) -> list[Old]:
        """Return those revisions of one function that are at its base.

        After a merge there may be several bases: the nearest commit on each side.

        Raises:
            UnknownRef: ``since`` names no commit, or git has failed.
        """
        if not candidates:
            return []
        if self.since == LAST_RUN or not self.uses_commits(checkout, candidates):
            return self.at_last_run(checkout, candidates)
        if not self._may_run_git:
            return []

        repository = self.repository(checkout)
        if self.since is not None:
            return self.at(repository.find(self.since), candidates)

        # Follow each line of the history until a commit has results, and skip its ancestors.
        found = []
        behind_a_base = set[str]()
        for commit in repository.history:
            matches = [] if commit.id in behind_a_base else self.at(commit, candidates)
            if matches or commit.id in behind_a_base:
                behind_a_base.update(commit.parents)
            found += matches
        return found

    def uses_commits(self, checkout: str, candidates: Candidates) -> bool:
        is_in_notebook = any(revision.path == NOTEBOOK for revision in candidates)
        if is_in_git(checkout):
            return not is_in_notebook
        if self.since not in (None, LAST_RUN):
            raise UnknownRef(f"--since {self.since} needs git, but {checkout} is not a clone")
        return False

    def repository(self, checkout: str) -> Repository:
        return self._repositories.setdefault(checkout, Repository(checkout))

    def at_last_run(self, checkout: str, candidates: Candidates, age: int = 0) -> list[Old]:
        """Like `find`, for the last run, or with an ``age`` of 1 for the one before it."""
        # After a move, the runs under the old name come before those under the new one.
        latest_first = sorted(candidates, key=lambda revision: -revision.used_at)
        prefixes = dict.fromkeys(candidates[revision] for revision in latest_first)
        runs = []
        for prefix in prefixes:
            runs += LastRuns(checkout, prefix, latest_first[0].passed_code).runs
        return self.at(runs[age], candidates) if age < len(runs) else []

    def at(self, base: Base, candidates: Candidates) -> list[Old]:
        """Return the revisions that have the code of this base."""
        found = []
        for revision, prefix in candidates.items():
            source = {}
            for file in revision.source:
                definitions = base.select(file.path, file.names)
                if definitions is None or self._hash(definitions) != file.digest:
                    break
                source[file.path] = definitions
            if source and len(source) == len(revision.source):
                found.append(Old(revision, prefix, base, source))
        return found

    def why_none(self, checkout: str, candidates: Candidates) -> str:
        """Say why a function has results, but none at a base."""
        if self.since == LAST_RUN or not self.uses_commits(checkout, candidates):
            return "this checkout has not run the code that its results are from"

        origin = "a commit in this checkout's history"
        if self.since is not None:
            origin = self.repository(checkout).find(self.since).title
        reason = f"none of its results are from {origin}"
        if self.repository(checkout).is_shallow:
            reason += f". This clone is shallow, so {FETCH_HISTORY}"
        return reason

    def _hash(self, definitions: Definitions) -> bytes:
        """Hash definitions only once, since most commits leave them as they are."""
        key = tuple((name, tuple(texts)) for name, texts in definitions.items())
        if key not in self._hashes:
            self._hashes[key] = hash_definitions(definitions)
        return self._hashes[key]
