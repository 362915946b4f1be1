"""Tells a running program that a change sets costly results aside, before it pays for them again.

That is a warning, or with ``TIERCLUSTER_CACHED=guard`` an error. A program never runs git, so in a
git checkout the message points to `tiercluster outdated`, which can show the diff.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from math import inf
from typing import Final, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.common.recent import Recent
from tiercluster.errors import NotCached, TierclusterError
from tiercluster.memoize import switches
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.losses import NO_LOSS, Effort, Loss, describe_loss, estimate_loss
from tiercluster.memoize.catalog.revisions import MAX_REVISIONS, Code, History, Revision, read_all
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.keeping.bases import Bases, SameCode
from tiercluster.memoize.keeping.last_runs import LAST_RUN
from tiercluster.memoize.keeping.revisions import NOTEBOOK, Description, Subject
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.dependencies import find_upgrades, version_reader_for
from tiercluster.memoize.keys.trust import Refusal
from tiercluster.operations.steps import Procedure, with_one_timeout
from tiercluster.values.classes import SCRIPT
from tiercluster.values.keys import encode_key
from tiercluster.values.result_keys import ResultKey

from .history import RECHECK_S, FunctionHistory

COSTLY_CHANGE_S: Final = 60.0  # a change is announced if its results took this long in all
ESTIMATE: Final = Effort(max_keys=200_000, sample_size=200)  # the user is waiting for the run

_SETS_ASIDE = "does not use {}, because its code or its libraries have changed"
_GUARDED = f"{switches.VARIABLE}={switches.GUARD} forbids computing this result again"


class _SetAside(NamedTuple):
    """The results from earlier revisions that some code cannot use.

    Attributes:
        calls: The hashes of their arguments.
        found_at: A monotonic time.
    """

    loss: Loss
    calls: set[bytes]
    found_at: float


class _Earlier(NamedTuple):
    """The revisions from before some code, and a hash by which they are announced only once."""

    revisions: list[Revision]
    digest: bytes


class Announcements:
    """Announces the changes of one function."""

    def __init__(self, subject: Subject, history: FunctionHistory) -> None:
        self._subject = subject
        self._history = history
        self._caveats = subject.scheme.settings.caveats
        self._has_warned = Recent[Code, bool](MAX_REVISIONS)
        self._set_aside = Recent[Code, _SetAside](MAX_REVISIONS)

    def warn(self, call: Call, *, at_any_cost: bool) -> Procedure[bool]:
        """Warn of a change, and return whether some process has done so or had no reason to."""
        code = self._history.keys.code_of(call)
        is_announced = self._has_warned.get(code)
        if is_announced is None:
            self._has_warned.put(code, value=False)  # other threads need not look, too
            is_announced = False
            with suppress(TierclusterError):
                is_announced = yield from with_one_timeout(self._warn(call, at_any_cost))
            self._has_warned.put(code, is_announced)
        return is_announced

    def _warn(self, call: Call, at_any_cost: bool) -> Procedure[bool]:
        earlier = self._find_earlier(call)
        if not earlier.revisions:
            return False
        self._history.expects_keep = True
        if earlier.digest in self._history.entry.announcements:
            return True

        loss = (yield from self._estimate(call, earlier.revisions)).loss
        remedy = None
        if loss.cost_s >= COSTLY_CHANGE_S or (at_any_cost and loss.results):
            remedy = yield from self._advise(call)

        # Many workers may get here at once. The one that marks the change warns of it.
        is_first = True

        def mark_as_announced(history: History) -> History:
            nonlocal is_first
            is_first = earlier.digest not in history.announcements
            return history.with_announcement(earlier.digest)

        with suppress(TierclusterError):  # as for a client that may only read
            yield from self._history.update(mark_as_announced)
        if is_first and remedy is not None:
            caveat = Caveat(_SETS_ASIDE, describe_loss(loss), remedy[0])
            self._caveats.warn(caveat, details=remedy[1:])
        return True

    def guard(self, missed: Sequence[Call], refusals: Sequence[Refusal]) -> Procedure[None]:
        """Raise `NotCached` if one of these calls would repeat what a warning is about.

        Each thread decides for itself, so that none starts while another is still looking.
        """

        def error_for(what: str, advice: Sequence[str]) -> NotCached:
            first_line = f"{self._caveats.function} {what}. {_GUARDED}. {advice[0]}"
            return NotCached("\n".join([first_line, *advice[1:]]))

        if refusals:  # The call has a result for another library or secret.
            advice = [refusals[0].caveat.remedy]
            if refusals[0].is_upgrade:
                advice = yield from self._advise(missed[0])
            caveat = refusals[0].caveat
            what = caveat.what.replace("{}", caveat.subject)
            raise error_for(what, advice)

        for call in missed:
            code = self._history.keys.code_of(call)
            key = ResultKey.parse(encode_key(call.key))
            assert key is not None

            # The results may have gone since they were listed, which matters only before an error.
            found = self._set_aside.get(code)
            is_affected = found is not None and key.arguments in found.calls
            if found is None or (is_affected and monotonic() > found.found_at + RECHECK_S):
                found = yield from self._estimate(call, self._find_earlier(call).revisions)
                if not found.calls:
                    found = yield from self._estimate_before_move()
                if found.loss.cost_s < COSTLY_CHANGE_S:
                    found.calls.clear()
                self._set_aside.put(code, found)

            if key.arguments in found.calls:
                self._history.expects_keep = True
                what = _SETS_ASIDE.replace("{}", describe_loss(found.loss))
                advice = yield from self._advise(call)
                raise error_for(what, advice)

    def _find_earlier(self, call: Call) -> _Earlier:
        """Find the revisions that differ from a call's by an edit or upgrade that is not kept."""
        description = self._history.describe(call)
        checker = self._subject.scheme.input_checker
        read_version = cache(version_reader_for(call, description.files or (), checker))
        upgrades_by_revision = {
            revision: find_upgrades(revision, read_version)
            for revision in self._history.entry.revisions
            if revision.passed_code == description.passed_code
            and revision.code.version[:4] == description.code.version[:4]  # the same Python
        }

        changed = [
            revision
            for revision, upgrades in upgrades_by_revision.items()
            if upgrades or self._is_edited_since(revision, description)
        ]

        # A revision that has appeared after ours is a colleague's branch, or an undone edit.
        own = [each for each in upgrades_by_revision if each not in changed]
        first_used_at = min((each.first_used_at for each in own), default=inf)
        kept = self._history.kept
        revisions = []
        for revision in changed:
            is_kept = kept.covers(revision.code, description.code, upgrades_by_revision[revision])
            if revision.first_used_at < first_used_at and not is_kept:
                revisions.append(revision)
        if not revisions:
            return _Earlier([], b"")

        # All values of a sweep have the same source, and share one announcement.
        loaded, _ = self._history.source_of(description)
        source = (
            [file.digest for file in loaded.hash_files()] if loaded else description.code.digest
        )
        new_versions = {each.new for old in revisions for each in upgrades_by_revision[old]}
        return _Earlier(revisions, digest_of([source, sorted(new_versions)])[:8])

    def _is_edited_since(self, revision: Revision, description: Description) -> bool:
        """Other values from a command line or a caller are no edit, but like other arguments."""
        if revision.code == description.code:
            return False
        loaded, files_digest = self._history.source_of(description)
        if files_digest is not None and files_digest == revision.files_digest:
            return False
        return loaded is None or not Bases().at(SameCode(loaded.working_copy), {revision: ""})

    def _estimate(self, call: Call, revisions: Sequence[Revision]) -> Procedure[_SetAside]:
        if not revisions:
            return _SetAside(NO_LOSS, set(), monotonic())
        kept = self._history.kept
        code = self._history.keys.code_of(call)
        earlier = {each.version for old in revisions for each in kept.ancestors_of(old.code)}
        present = {each.version for each in kept.ancestors_of(code)}

        # An upgrade, or an edit of the code in the arguments, leaves the version as it is.
        if all(old.code.version not in present for old in revisions):
            earlier -= present
        loss, calls = yield from estimate_loss(self._subject.catalog, earlier, present, ESTIMATE)
        return _SetAside(loss, calls, monotonic())

    def _estimate_before_move(self) -> Procedure[_SetAside]:
        """Estimate the results that the function has had under another name in this checkout.

        This lists all functions in the cache, which only the brake is worth.
        """
        from tiercluster.memoize.keeping.moves import find_moves  # noqa: PLC0415

        catalog = self._subject.catalog
        known = [catalog.result_prefix, *self._history.moved_from]
        moves = yield from find_moves([self._subject], Bases(LAST_RUN), imported=known)
        for prefix in moves.former_prefixes.get(catalog.result_prefix, ()):
            old_catalog = Catalog(catalog.api, prefix)
            entries = yield from read_all(old_catalog.keys)
            earlier = {each.code.version for each in entries.history.entry.revisions}
            earlier |= {change.old.version for change in entries.kept.changes}
            loss, calls = yield from estimate_loss(old_catalog, earlier, (), ESTIMATE)
            if calls:
                return _SetAside(loss, calls, monotonic())
        return _SetAside(NO_LOSS, set(), monotonic())

    def _advise(self, call: Call) -> Procedure[list[str]]:
        """Return a sentence about what to do, followed by the lines of the change, if known."""
        with suppress(TierclusterError):
            lines = yield from self.offer(call, Bases(may_run_git=False))
            if lines:
                return ["You can still stop the program, and keep the results", "", *lines]

        function = innermost(self._subject.scheme.settings.function)
        module = self._subject.scheme.settings.name.removesuffix(f".{function.__qualname__}")
        path = self._history.describe(call).to_revision(self._subject.scheme).path
        if path == NOTEBOOK:
            return ["To see what has changed, print the result of its method explain()"]
        command = shlex.join(["tiercluster", "outdated", path if module == SCRIPT else module])
        return [f"To see the change, and to keep the results if it is harmless, run `{command}`"]

    def offer(self, call: Call, bases: Bases) -> Procedure[list[str]]:
        """Return the lines that show a change that can be kept, and end with the command for it."""
        if not self._find_earlier(call).revisions:  # Only data has changed.
            return []

        # Most misses after an edit are cheap, and need none of this.
        from tiercluster.memoize.keeping import wording  # noqa: PLC0415
        from tiercluster.memoize.keeping.review import Review  # noqa: PLC0415

        report = yield from Review(self._subject, bases, call=call, effort=ESTIMATE).run()
        verdict = next((each for each in report.verdicts if each.keepable_change), None)
        if verdict is None or verdict.change is None or verdict.moved_from is not None:
            return []

        self._history.expects_keep = True
        yield from self._history.update(partial(History.with_offer, change=verdict.change))
        command = wording.keep_command(self._subject.catalog.api, [str(verdict.name)])
        return [*wording.describe_changes([verdict]), wording.IF_HARMLESS, f"  {command}"]
