"""Records the revisions with which this process calls a function, and follows its kept changes.

    a hit or a new result --> the revision goes into the history, and its source into the last run
    a miss -----------------> read the history and the kept changes --> try the kept keys

Once a process knows of a kept change, each call asks for its own key and the kept keys together.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.memoize.bugs import tolerating_bugs
from tiercluster.memoize.catalog.catalog import (
    LAST_USE_TTL_S,
    MAX_WRITE_S,
    REWRITE_INTERVAL_S,
    Catalog,
)
from tiercluster.memoize.catalog.entry_keys import HISTORY
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.catalog.kept import KeptChanges
from tiercluster.memoize.catalog.revisions import (
    Code,
    History,
    Revision,
    Stored,
    read_all,
    read_modules_in_first_history,
    update,
)
from tiercluster.memoize.inputs.traces import unpack_trace
from tiercluster.memoize.keeping.last_runs import LastRuns
from tiercluster.memoize.keeping.revisions import Description, describe
from tiercluster.memoize.keys.call import Call, KeptKey
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.dependencies import source_files_in
from tiercluster.memoize.keys.revision_keys import RevisionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.operations.steps import Procedure, with_deadline

if TYPE_CHECKING:
    from tiercluster.memoize.keeping.sources import LoadedSource

RECHECK_S: Final = 10.0  # a running process learns within this time that a change is kept or undone
TIME_OF_USE_STEP_S: Final = 3600.0  # a revision's time of use is written only this exactly
# A function whose code differs in each call, as with a closure for a callback, is recorded only for
# this many codes in each `REWRITE_INTERVAL_S`.
MAX_RECORDED_CODES: Final = 16


class _Use(NamedTuple):
    """A revision that is yet to be recorded."""

    description: Description
    kept_symbols: dict[str, bytes] | None  # of code that may have no results of its own


class _ReadSource(NamedTuple):
    """The source of some code, and the `Revision.files_digest` at the time that it was read."""

    loaded: LoadedSource | None
    files_digest: bytes | None


class FunctionHistory:
    """What this process knows of one function's revisions and kept changes.

    Attributes:
        keys: Derives the keys of earlier code.
        moved_from: The prefixes of the function's keys before the moves that are kept.
        successor: If this is the history under such a prefix, the one under the next. The changes
            that are kept there apply here too, and any use is recorded there.
        expects_keep: Whether the user may be about to paste a command.
    """

    def __init__(self, scheme: DefaultKeys, catalog: Catalog, trust: Trust, hits: Hits) -> None:
        self.keys = RevisionKeys(scheme)
        self.successor: FunctionHistory | None = None
        self.expects_keep = False
        self._scheme = scheme
        self._catalog = catalog
        self._trust = trust
        self._hits = hits

        # What was last read from the catalog. `Trust` holds the kept changes.
        self._stored: Stored[History] | None = None
        self.moved_from: Sequence[str] = ()
        self._modules_in_first_history: dict[Code, tuple[str, ...]] | None = None
        self._read_at = -inf

        # The uses since `_period_began_at`, each with the number of dependencies known by then.
        self._dependency_counts: dict[Code, int] = {}
        self._period_began_at = monotonic()
        self._last_plain_use: tuple[str, int] | None = None
        self._unrecorded: dict[Code, _Use] = {}
        self._sources = Recent[Code, _ReadSource](MAX_RECORDED_CODES)

    # --- kept changes -----------------------------------------------------------------------------

    @property
    def kept(self) -> KeptChanges:
        return self._trust.kept_changes

    @property
    def entry(self) -> History:
        """The history as it was last read."""
        return History() if self._stored is None else self._stored.entry

    @property
    def prefixes(self) -> list[str]:
        """The key prefixes of the functions whose changes are in `kept`."""
        later = self.successor.prefixes if self.successor else []
        return [self._catalog.result_prefix, *later]

    def follow(self, successor: FunctionHistory) -> None:
        """Make this the history under a name that the function had before ``successor``'s."""
        self.successor = successor
        self._trust.dependencies = successor._trust.dependencies

    def read(self) -> Procedure[None]:
        """Read the function's history and its kept changes."""
        if self.successor is not None:
            yield from self.successor.read()
        entries = yield from read_all(self._catalog.keys)
        self._stored = entries.history
        self.moved_from = entries.moved_from

        changes = entries.kept.changes
        codes = {revision.code for revision in self.entry.revisions} if changes else ()
        lacks_a_revision = any(change.old not in codes for change in changes)
        if lacks_a_revision and not self.moved_from and self._modules_in_first_history is None:
            keys = self._catalog.keys
            self._modules_in_first_history = yield from read_modules_in_first_history(keys)

        kept = KeptChanges(changes)
        if self.successor is not None:
            kept = kept.followed_by(self.successor.kept, self.successor.prefixes[0])
        if kept.changes != self.kept.changes:
            self._trust.kept_changes = kept
        self._read_at = monotonic()  # last, since other threads then rely on this read

    def read_if_older(self, max_age_s: float) -> Procedure[None]:
        """Like `read`, unless that was done recently. If it fails, no change counts as kept."""
        is_behind_successor = self.successor and self.successor._read_at > self._read_at
        if monotonic() - self._read_at < max_age_s and not is_behind_successor:
            return
        try:
            yield from self.read()
        except TierclusterError:
            self._trust.kept_changes = KeptChanges()
            self._read_at = -inf

    def read_after_miss(self, known: KeptChanges) -> Procedure[bool]:
        """Return whether there are other kept changes than a call has ``known`` when it began."""
        yield from self.read_if_older(0.0 if self.expects_keep else RECHECK_S)
        return bool(self.kept) and self.kept is not known

    def with_kept_keys(self, call: Call) -> list[Call]:
        """Return a call, followed by a copy for each key under which a result is kept for it."""
        present = self.keys.code_of(call)
        calls_by_key = {call.key: call}
        for earlier in self.kept.ancestors_of(present):
            if earlier != present:
                kept_call = self.keys.with_earlier_code(call, KeptKey(present, earlier))
                calls_by_key.setdefault(kept_call.key, kept_call)
        return list(calls_by_key.values())

    def modules_of_kept_code(self) -> list[str]:
        """Name the user's modules that were imported on either side of a kept change."""
        modules_by_code = {each.code: each.user_modules for each in self.entry.revisions}
        modules_by_code |= self._modules_in_first_history or {}
        codes = [code for change in self.kept.changes for code in (change.old, change.new)]
        return [module for code in codes for module in modules_by_code.get(code, ())]

    # --- recording --------------------------------------------------------------------------------

    def describe(self, call: Call) -> Description:
        return describe(call, self.keys.code_of(call), self._scheme)

    def note_miss(self, call: Call) -> None:
        """Read a call's source before it runs, since the user may edit it during a long run."""
        if len(self._sources) < MAX_RECORDED_CODES:
            code = self.keys.code_of(call)
            if self._sources.get(code) is None:
                self.source_of(self.describe(call))

    def source_of(self, description: Description) -> _ReadSource:
        from tiercluster.memoize.keeping.sources import read_source  # noqa: PLC0415

        source = self._sources.get(description.code)
        if source is None or source.loaded is None:
            files_digest = description.hash_whole_files()
            loaded = None
            with tolerating_bugs(self._scheme.settings.caveats):  # The result is still stored.
                loaded = read_source(description.all_code, self._scheme.settings)
            source = _ReadSource(loaded, files_digest)
            self._sources.put(description.code, source)
        return source

    def note_hit(self, call: Call) -> None:
        """Have the revision of a call that has hit recorded in the background."""
        if self.successor is not None:
            self.successor.note_hit(call)
        elif self._note_use(call):
            self._hits.report_also(self._record)

    def note_stored(self, calls: Sequence[Call], packed_trace: bytes) -> Procedure[None]:
        """Record the revision of new results now, since a worker may end without a last report."""
        trace = unpack_trace(packed_trace) if packed_trace else None
        if trace is not None:
            self._trust.dependencies.add(trace)

        if calls[0].is_plain_item:  # All items of such a batch have the same code.
            calls = calls[:1]
        for call in calls:
            self._note_use(call)
        if self._unrecorded:
            with suppress(TierclusterError):
                yield from with_deadline(monotonic() + MAX_WRITE_S, self._record())

    def _note_use(self, call: Call) -> bool:
        """Queue a call's revision for `_record`, and return True, unless that was done recently."""
        if monotonic() > self._period_began_at + REWRITE_INTERVAL_S:
            self._period_began_at = monotonic()
            self._dependency_counts = {}
            self._last_plain_use = None

        # Hot path: without code in its arguments, a call is recognized by its version.
        dependency_count = len(self._trust.dependencies)
        if len(call.reachable_code) == 1 and call.kept_key is None:
            if self._last_plain_use == (call.version, dependency_count):
                return False
            self._last_plain_use = call.version, dependency_count

        code = self.keys.code_of(call)
        noted_count = self._dependency_counts.get(code)
        is_over_limit = noted_count is None and len(self._dependency_counts) >= MAX_RECORDED_CODES
        if noted_count == dependency_count or is_over_limit:
            return False
        self._dependency_counts[code] = dependency_count

        kept_symbols = self._scheme.symbols(call) if call.kept_key else None
        use = _Use(self.describe(call), kept_symbols)
        with fork_lock():
            self._unrecorded[code] = use
        return True

    def _record(self) -> Procedure[None]:
        """Add the queued revisions to the function's history."""
        with fork_lock():
            uses = list(self._unrecorded.values())
            self._unrecorded = {}
        if not uses:
            return

        def add_revisions(history: History) -> History:
            updated = history
            for use in uses:
                updated = updated.with_revision(self._complete(use.description, history))
            return history if _differs_only_in_recent_times(history, updated) else updated

        yield from self.update(add_revisions)

        # Storing a result also stores its code's hashes, but code that only hits needs them too.
        for use in uses:
            if use.kept_symbols is not None:
                yield from self._catalog.add_symbols(use.description.code.version, use.kept_symbols)

    def _complete(self, description: Description, history: History) -> Revision:
        """Return a revision with its versions and its source, which becomes the last run."""
        checker = self._scheme.input_checker
        versions = self._trust.dependencies.read_versions(description.packages, checker)
        checkout = self._scheme.settings.checkout
        last_runs = LastRuns(checkout, self._catalog.result_prefix, description.passed_code)

        # Reading the source parses files, so a rerun takes the revision from the history.
        present_digest = description.hash_whole_files()
        for known in history.revisions:
            if (
                known.code == description.code
                and present_digest is not None
                and known.files_digest == present_digest
                and set(versions) <= set(known.versions)
                and last_runs.renew_if_same(known)
            ):
                return replace(known, used_at=time.time())

        revision = replace(description.to_revision(self._scheme), versions=versions)
        loaded, files_digest = self.source_of(description)
        if loaded is None:
            return revision
        known_versions = [each.versions for each in history.revisions if each.agrees_with(revision)]
        for some_versions in (versions, *known_versions):
            loaded = loaded.with_whole_files(source_files_in(some_versions, checker))

        revision = replace(
            revision, source=loaded.hash_files(), files_digest=files_digest, values=loaded.values
        )
        if not last_runs.renew_if_same(revision):
            last_runs.save(revision, loaded.source)
        return revision

    def update(self, modify: Callable[[History], History]) -> Procedure[None]:
        is_recent = monotonic() - self._read_at < RECHECK_S
        self._stored = yield from update(
            History,
            self._catalog.keys.entry(HISTORY),
            modify,
            known=self._stored if is_recent else None,
            ttl_s=LAST_USE_TTL_S,
            persist=self._hits.persists_uses,
        )


def _differs_only_in_recent_times(old: History, new: History) -> bool:
    """Return whether rewriting a history would only move times of use forward a little."""
    return len(old.revisions) == len(new.revisions) and all(
        replace(after, used_at=before.used_at) == before
        and after.used_at < before.used_at + TIME_OF_USE_STEP_S
        for before, after in zip(old.revisions, new.revisions, strict=True)
    )
