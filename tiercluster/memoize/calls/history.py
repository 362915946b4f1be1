"""Records the revisions with which this process calls a function, and follows its kept changes.

    a hit or a new result --> the revision goes into the function's history
    a miss -----------------> read the history and the kept changes --> try the kept keys
                                 '--> warn if a change sets costly results aside

Once a process knows of a kept change, each call asks for its own key and the kept keys together.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.common.threads import fork_lock
from tiercluster.errors import TierclusterError
from tiercluster.memoize.catalog.catalog import (
    LAST_USE_TTL_S,
    MAX_WRITE_S,
    REWRITE_INTERVAL_S,
    Catalog,
    shorten_digests,
)
from tiercluster.memoize.catalog.entry_keys import HISTORY
from tiercluster.memoize.catalog.hits import Hits
from tiercluster.memoize.catalog.kept import KeptChanges, name_of_change
from tiercluster.memoize.catalog.reports import format_duration
from tiercluster.memoize.catalog.revisions import (
    MAX_REVISIONS,
    Change,
    Code,
    Dependency,
    History,
    Revision,
    Stored,
    read_history_and_kept,
    update,
)
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.inputs.traces import unpack_trace
from tiercluster.memoize.keys.call import Call, KeptKey
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.dependencies import read_version, version_reader_for
from tiercluster.memoize.keys.errors import listed
from tiercluster.memoize.keys.revision_keys import Description, RevisionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.operations.options import arguments_of_environment
from tiercluster.operations.steps import Procedure, with_deadline, with_one_timeout
from tiercluster.procedures.api import Api
from tiercluster.values.keys import decode_text

if TYPE_CHECKING:
    from tiercluster.memoize.catalog.losses import Effort, Loss

    from .changes import Comparison


RECHECK_S: Final = 10.0  # a running process learns within this time that a change is kept or undone
COSTLY_CHANGE_S: Final = 60.0  # a change is announced if its results took this long in all
TIME_OF_USE_STEP_S: Final = 3600.0  # a revision's time of use is written only this exactly
# A function whose code differs in each call, as with a closure for a callback, is recorded only for
# this many codes in each `REWRITE_INTERVAL_S`.
MAX_RECORDED_CODES: Final = 16

_SETS_ASIDE = "does not use its stored results, because of a change to the {}"


class _Use(NamedTuple):
    """A revision that is yet to be recorded."""

    description: Description
    packages: set[str]
    kept_symbols: dict[str, bytes] | None  # of code that may have no results of its own


class FunctionHistory:
    """What this process knows of one function's revisions and kept changes.

    Attributes:
        keys: Derives the keys of earlier code.
    """

    def __init__(
        self, api: Api, scheme: DefaultKeys, catalog: Catalog, trust: Trust, hits: Hits
    ) -> None:
        self.keys = RevisionKeys(scheme)
        self._api = api
        self._scheme = scheme
        self._catalog = catalog
        self._trust = trust
        self._hits = hits

        # What was last read from the catalog. `Trust` holds the kept changes.
        self._stored: Stored[History] | None = None
        self._read_at = -inf
        self._expects_keep = False  # whether the user may be about to paste a command

        # The uses since `_period_began_at`, each with the number of dependencies known by then.
        self._dependency_counts: dict[Code, int] = {}
        self._period_began_at = monotonic()
        self._last_plain_use: tuple[str, int] | None = None
        self._unrecorded: dict[Code, _Use] = {}

        self._used_codes = Recent[Code, bool](MAX_REVISIONS)
        self._is_offered_by_code = Recent[Code, bool](MAX_REVISIONS)

    # --- kept changes -----------------------------------------------------------------------------

    @property
    def kept(self) -> KeptChanges:
        return self._trust.kept_changes

    @property
    def _history(self) -> History:
        return History() if self._stored is None else self._stored.entry

    def read(self) -> Procedure[None]:
        """Read the function's history and its kept changes."""
        self._stored, kept = yield from read_history_and_kept(self._catalog.keys)
        if kept.changes != self.kept.changes:
            self._trust.kept_changes = KeptChanges(kept.changes)
        self._read_at = monotonic()  # last, since other threads then rely on this read

    def read_if_older(self, max_age_s: float) -> Procedure[None]:
        """Like `read`, unless that was done recently. If it fails, no change counts as kept."""
        if monotonic() - self._read_at < max_age_s:
            return
        try:
            yield from self.read()
        except TierclusterError:
            self._trust.kept_changes = KeptChanges()
            self._read_at = -inf

    def read_after_miss(self, known: KeptChanges) -> Procedure[bool]:
        """Return whether there are other kept changes than a call has ``known`` when it began."""
        yield from self.read_if_older(0.0 if self._expects_keep else RECHECK_S)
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
        """Name the user's modules that had been imported when the kept results were computed."""
        kept_codes = {change.old for change in self.kept.changes}
        revisions = [each for each in self._history.revisions if each.code in kept_codes]
        return [module for revision in revisions for module in revision.user_modules]

    # --- recording --------------------------------------------------------------------------------

    def note_hit(self, call: Call) -> None:
        """Have the revision of a call that has hit recorded in the background."""
        if self._note_use(call):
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
        self._used_codes.put(code, value=True)
        noted_count = self._dependency_counts.get(code)
        is_over_limit = noted_count is None and len(self._dependency_counts) >= MAX_RECORDED_CODES
        if noted_count == dependency_count or is_over_limit:
            return False
        self._dependency_counts[code] = dependency_count

        kept_symbols = self._scheme.symbols(call) if call.kept_key else None
        use = _Use(self.keys.describe(call), call.library_packages, kept_symbols)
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

        revisions = []
        for use in uses:
            versions = self._trust.dependencies.read_versions(
                use.packages, self._scheme.input_checker
            )
            revisions.append(replace(use.description.with_source(), versions=versions))

        def add_revisions(history: History) -> History:
            updated = history
            for use, revision in zip(uses, revisions, strict=True):
                # Reading the values parses files, so a rerun takes them from the history.
                known_values = (
                    known.values
                    for known in history.revisions
                    if known.agrees_with(revision) and known.source == revision.source
                )
                values = next(known_values, None)
                if values is None:
                    values = use.description.read_values()
                updated = updated.with_revision(replace(revision, values=values))
            return history if _differs_only_in_recent_times(history, updated) else updated

        yield from self._update_history(add_revisions)

        # Storing a result also stores its code's hashes, but code that only hits needs them too.
        for use, revision in zip(uses, revisions, strict=True):
            if use.kept_symbols is not None:
                yield from self._catalog.add_symbols(revision.code.version, use.kept_symbols)

    def _update_history(self, modify: Callable[[History], History]) -> Procedure[None]:
        is_recent = monotonic() - self._read_at < RECHECK_S
        self._stored = yield from update(
            History,
            self._catalog.keys.entry(HISTORY),
            modify,
            known=self._stored if is_recent else None,
            ttl_s=LAST_USE_TTL_S,
            persist=self._hits.persists_uses,
        )

    # --- changes that set results aside -----------------------------------------------------------

    def compare(self, call: Call, *, trusts_history: bool) -> Procedure[Comparison]:
        """Compare a call with the revisions in the history, as it was last read.

        Unless the caller ``trusts_history``, only the call's own dependencies are looked at.
        """
        from tiercluster.memoize.code.assignments import Assignments  # noqa: PLC0415

        from . import changes  # noqa: PLC0415

        description = self.keys.describe(call)
        checker = self._scheme.input_checker
        version_reader: Callable[[Dependency], str | None]
        if trusts_history:
            version_reader = partial(read_version, checker=checker)
        else:
            version_reader = version_reader_for(call, description.source_files or (), checker)

        assignments = Assignments()

        def has_other_choices(revision: Revision) -> bool:
            return bool(description.find_chosen_values(revision, self.revisions, assignments))

        present = changes.Present(
            revision=description.with_source(),
            symbols=shorten_digests(self._scheme.symbols(call)),
            read_version=cache(version_reader),
            has_other_choices=has_other_choices,
            used_codes=[each.code for each in self.revisions if self._used_codes.get(each.code)],
        )
        comparison = yield from changes.compare(self._catalog, self._history, self.kept, present)
        self._expects_keep = bool(comparison.changes) and not comparison.is_in_sweep
        return comparison

    @property
    def revisions(self) -> Sequence[Revision]:
        """The revisions in the history, as it was last read."""
        return self._history.revisions

    def price(
        self, call: Call, comparison: Comparison, effort: Effort | None
    ) -> Procedure[list[Loss]]:
        from . import changes  # noqa: PLC0415

        revision = self.keys.describe(call).revision
        return changes.price(self._catalog, self.kept, comparison, revision, effort)

    def announce(self, call: Call, *, at_any_cost: bool) -> Procedure[bool]:
        """Before a call runs, warn if a change has set costly results aside.

        Returns:
            Whether some process has shown a `keep` command, or had no reason to.
        """
        if not self._history.revisions:
            return False

        code = self.keys.code_of(call)
        is_offered = self._is_offered_by_code.get(code)
        if is_offered is None:
            self._is_offered_by_code.put(code, value=False)  # other threads need not look, too
            announcement = with_one_timeout(self._announce(call, at_any_cost=at_any_cost))
            is_offered = False
            with suppress(TierclusterError):
                is_offered = yield from announcement
            self._is_offered_by_code.put(code, is_offered)
        return is_offered

    def _announce(self, call: Call, *, at_any_cost: bool) -> Procedure[bool]:
        from . import changes  # noqa: PLC0415

        comparison = yield from self.compare(call, trusts_history=False)
        if comparison.is_in_sweep or not comparison.changes:
            return False
        if any(self._is_announced(change, self._history) for change in comparison.changes):
            return True

        losses = yield from self.price(call, comparison, changes.ESTIMATE)
        loss = max(losses, key=lambda each: each.cost_s)
        change = comparison.changes[losses.index(loss)]

        # Many workers may get here at once. The one that marks the change warns of it.
        is_first = True

        def mark_as_announced(history: History) -> History:
            nonlocal is_first
            is_first = not self._is_announced(change, history)
            return history.with_offer(replace(change, is_announced=True))

        remedy = changes.why_not_keepable(change)
        try:
            yield from self._update_history(mark_as_announced)
            how = f"run: {keep_command(self._api, [name_of_change(self._catalog, change)])}"
        except TierclusterError:  # as for a client that may only read
            how = "get the command that keeps them from `tiercluster outdated`"

        if is_first and (loss.cost_s >= COSTLY_CHANGE_S or (at_any_cost and loss.results)):
            cause = f"{listed(changes.describe_change(change))}. {describe_loss(loss)}"
            remedy = remedy or f"If the change cannot affect them, {how}"
            self._scheme.settings.caveats.warn(Caveat(_SETS_ASIDE, cause, remedy))
        return True

    @staticmethod
    def _is_announced(change: Change, history: History) -> bool:
        offer = history.find_offer(change.id)
        return offer is not None and offer.is_announced

    def offer(self, call: Call) -> Procedure[str | None]:
        """Return the command that keeps the results from before the latest change, if any can."""
        from . import changes  # noqa: PLC0415

        comparison = yield from self.compare(call, trusts_history=False)
        if not comparison.changes or changes.why_not_keepable(comparison.changes[0]):
            return None
        change = comparison.changes[0]

        def add_offer(history: History) -> History:
            return history.with_offer(history.find_offer(change.id) or change)

        yield from self._update_history(add_offer)
        return keep_command(self._api, [name_of_change(self._catalog, change)])


def _differs_only_in_recent_times(old: History, new: History) -> bool:
    """Return whether rewriting a history would only move times of use forward a little."""
    return len(old.revisions) == len(new.revisions) and all(
        replace(after, used_at=before.used_at) == before
        and after.used_at < before.used_at + TIME_OF_USE_STEP_S
        for before, after in zip(old.revisions, new.revisions, strict=True)
    )


def describe_loss(loss: Loss) -> str:
    noun = "result" if loss.results == 1 else "results"
    return f"That sets aside {loss.results:,} {noun}, which took {format_duration(loss.cost_s)}"


def keep_command(api: Api, words: Sequence[str], variables: Mapping[str, str] = os.environ) -> str:
    """Return a `keep` command for a cache, with flags if ``variables`` name another one."""
    from tiercluster.operations.local_directory import default_parent  # noqa: PLC0415

    environment = arguments_of_environment(variables)
    flags = []

    namespace = decode_text(api.space.name)
    if namespace != environment.get("namespace", ""):
        flags.append(f"--namespace={namespace}")

    directory = api.store.directory
    if directory is None:
        if api.store.location != environment.get("nodes"):
            flags.append(f"--cluster={api.store.location}")
    elif "nodes" in environment or directory.parent != default_parent().resolve():
        flags.append(f"--local={directory.parent}")
    return shlex.join(["tiercluster", "keep", *words, *flags])
