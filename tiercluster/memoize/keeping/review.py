"""Compares a function with its base, and says which stored results it would compute again."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.kept import KeptChanges, name_of_change
from tiercluster.memoize.catalog.losses import Effort
from tiercluster.memoize.catalog.revisions import (
    Change,
    Code,
    Dependency,
    PassedCode,
    Revision,
    read_all,
)
from tiercluster.memoize.catalog.versions import PYTHON
from tiercluster.memoize.code.definitions import (
    WHOLE_FILE,
    top_level_name,
)
from tiercluster.memoize.inputs.depends_on import UncheckableInput
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.dependencies import (
    find_upgrades,
    read_version,
    source_files_in,
    version_reader_for,
)
from tiercluster.memoize.keys.errors import NoKey
from tiercluster.operations.steps import Procedure
from tiercluster.platforms.paths import os_path

from . import diffs
from .bases import Bases, Candidates, Old, SameCode
from .commits import Commit
from .last_runs import LAST_RUN
from .refusals import Side, find_changed_classes, find_differing_values, find_refusals
from .repeated_calls import (
    describe_assignment,
    find_doubts,
    has_selected_code,
    is_global_unedited,
    repeat_call,
)
from .results import MAX_CALLS, Examination, StoredResults, Tally
from .revisions import Description, Subject, describe, path_in_checkout
from .sources import LoadedSource, read_source
from .working_copy import WorkingCopy

_NO_RECORD = (
    "its results are from code that is not on record, as after an upgrade of tiercluster. Call it "
    "once with the code and the libraries that have stored them"
)


class Verdict(NamedTuple):
    """Why some stored results would be computed again.

    Attributes:
        change: None if only data has changed, such as a file.
        present: The revision that the change leads to.
        refusals: Why the change cannot be kept.
        conditions: What must also be so for a kept result to hit, if that cannot be checked.
    """

    subject: Subject
    old: Old
    present: Revision
    tally: Tally
    change: Change | None = None
    differences: Sequence[diffs.Difference] = ()
    refusals: Sequence[str] = ()
    conditions: Sequence[str] = ()

    @property
    def keepable_change(self) -> Change | None:
        return self.change if self.tally.saved and not self.refusals else None

    @property
    def name(self) -> str | None:
        """The word that names the change in a command."""
        return name_of_change(self.subject.catalog, self.change) if self.change else None

    @property
    def changed_lines(self) -> int:
        lines = [line for difference in self.differences for line in difference.lines]
        return sum(line.startswith(("+", "-")) for line in lines)

    @property
    def moved_from(self) -> str | None:
        return None if self.old.prefix == self.subject.catalog.result_prefix else self.old.prefix


@dataclass
class Report:
    """The outcome of one function's review.

    Attributes:
        verdicts: What is set aside since the function's base.
        elsewhere: What could be kept with another ``--since``.
        doubts: Why results may be set aside, although no verdict says so.
        examined: The keys of the results that were checked.
        kept_change_ids: The kept changes that lead to the present code.
        kept_prefixes: The prefixes of the function's keys before its kept moves.
    """

    subject: Subject
    verdicts: list[Verdict] = field(default_factory=list)
    elsewhere: list[Verdict] = field(default_factory=list)
    doubts: dict[str, None] = field(default_factory=dict)
    examined: set[bytes] = field(default_factory=set)
    kept_change_ids: set[str] = field(default_factory=set)
    kept_prefixes: set[str] = field(default_factory=set)


class Review:
    """One review of one function.

    Args:
        subject: The function.
        bases: Finds its old code.
        call: A real call, to which the review is then limited. Without one, the history is trusted
            to name the classes, libraries and files to look at.
        former_prefixes: The prefixes that the function's keys may have had before a move.
        moved_callees: The old names of the cached functions that were moved, by their new names.
        effort: Limits for an estimate.
    """

    def __init__(
        self,
        subject: Subject,
        bases: Bases,
        *,
        call: Call | None = None,
        former_prefixes: Sequence[str] = (),
        moved_callees: Mapping[str, Collection[str]] | None = None,
        effort: Effort | None = None,
    ) -> None:
        self._subject = subject
        self._bases = bases
        self._call = call
        self._prefixes = [subject.catalog.result_prefix, *former_prefixes]
        self._moved_callees = moved_callees or {}
        self._effort = effort
        self._checkout = subject.scheme.settings.checkout
        self._report = Report(subject)

    def run(self) -> Procedure[Report]:
        """Carry out the review. This only reads.

        Raises:
            Unavailable: An outage hides some entries.
            UnknownRef: The base cannot be read.
        """
        api = self._subject.catalog.api
        yield from api.store.check_listable()

        # Read the revisions, the kept changes and the keys of the results, under all names.
        revisions: dict[Revision, str] = {}
        changes: tuple[Change, ...] = ()
        for prefix in self._prefixes:
            entries = yield from read_all(Catalog(api, prefix).keys)
            revisions |= dict.fromkeys(entries.history.entry.revisions, prefix)
            changes += entries.kept.changes
            self._prefixes += [each for each in entries.moved_from if each not in self._prefixes]
            if prefix == self._prefixes[0] or prefix in self._report.kept_prefixes:
                self._report.kept_prefixes.update(entries.moved_from)
        self._kept = KeptChanges(changes)

        catalogs = [Catalog(api, prefix) for prefix in self._prefixes]
        effort = self._effort
        self._stored = StoredResults(catalogs, effort.sample_size if effort else MAX_CALLS)
        yield from self._stored.list_keys(effort.max_keys if effort else None)

        # Calls that differ in the code in their arguments, such as the class of ``self``, each
        # have their own revisions.
        candidates_by_kind = defaultdict[tuple[PassedCode, ...], dict[Revision, str]](dict)
        for revision, prefix in revisions.items():
            versions = {code.version for code in self._kept.ancestors_of(revision.code)}
            if revision.code.version.startswith(PYTHON) and versions & self._stored.versions:
                candidates_by_kind[revision.passed_code][revision] = prefix
        if self._call is not None:
            kind = self._describe(self._call).passed_code
            candidates_by_kind = defaultdict(dict, {kind: candidates_by_kind[kind]})

        has_base = False
        for candidates in candidates_by_kind.values():
            has_base |= yield from self._review_kind(candidates)
        if self._stored.versions and not has_base and self._call is None:
            yield from self._review_without_base(revisions)
        return self._report

    def _review_kind(self, candidates: Candidates) -> Procedure[bool]:
        """Review the calls with one kind of arguments, and return whether they have a base."""
        bases = self._bases
        checkout = self._checkout
        report = self._report
        same_code = bases.at(SameCode(self._read_working_copy()), candidates)
        at_base = bases.find(checkout, candidates) or same_code
        verdicts = yield from self._compare_all(at_base, is_main=True)
        report.verdicts += [verdict for verdict in verdicts if verdict.tally.loss.results]

        # If the present code has been run already, the user may mean the last run before that.
        present_codes = {old.revision.code for old in same_code}
        last_run = bases.at_last_run(checkout, candidates)
        if last_run and all(old.revision.code in present_codes for old in last_run):
            last_run = bases.at_last_run(checkout, candidates, age=1)
        codes_at_base = {old.revision.code for old in at_base}
        last_run = [old for old in last_run if old.revision.code not in codes_at_base]

        uses_commits = bases.uses_commits(checkout, candidates)
        if bases.since == LAST_RUN or (self._call is not None and not uses_commits):
            if not any(verdict.tally.loss.results for verdict in verdicts):
                verdicts = yield from self._compare_all(last_run, is_main=True)
                report.verdicts += [verdict for verdict in verdicts if verdict.tally.loss.results]
            return bool(at_base or last_run)
        if bases.since is not None or self._call is not None:
            return bool(at_base)

        # Likewise, the user may mean the commit before a base that has the present code.
        earlier = []
        if uses_commits and at_base and codes_at_base <= present_codes:
            others = {
                each: prefix
                for each, prefix in candidates.items()
                if each.code not in codes_at_base
            }
            earlier = bases.find(checkout, others)

        for verdict in (yield from self._compare_all(earlier + last_run, is_main=False)):
            # After a revert, the present code has results, but only from before it was replaced.
            old = verdict.old.revision
            is_reverted = verdict.old in earlier and all(
                own.revision.used_at < old.used_at
                and own.revision.first_used_at < old.first_used_at
                for own in at_base
            )
            if is_reverted and verdict.tally.loss.results:
                report.verdicts.append(verdict)
            elif verdict.keepable_change and not _has_imported_more(verdict):
                # Other code is worth a mention only if it is nearer to the present code.
                shown = [each for each in report.verdicts + report.elsewhere if each.change]
                if all(verdict.changed_lines < each.changed_lines for each in shown):
                    report.elsewhere.append(verdict)
        return bool(at_base)

    def _review_without_base(self, revisions: Candidates) -> Procedure[None]:
        """Check the results that the present code has, if it is not on record, or else give up."""
        subject = self._subject
        with suppress(SerializationError, UncheckableInput):
            call = subject.keys.call_without_arguments({}, {}, frozenset(), values={})
            present = self._describe(call).to_revision(subject.scheme)
            old = Old(present, self._prefixes[0], SameCode(WorkingCopy(self._checkout)), {})
            tally = yield from self._examine(call, present.code, old, change=None)
            self._note(tally, present.code)
            if tally.loss.results:
                self._report.verdicts.append(Verdict(subject, old, present, tally))
            if tally.examined:
                return

        if not any(version.startswith(PYTHON) for version in self._stored.versions):
            reason = "its results are from another version of Python, which this one cannot use"
        elif any(revision.source for revision in revisions):
            reason = self._bases.why_none(self._checkout, revisions)
        else:
            reason = _NO_RECORD
        self._report.doubts[reason] = None

    def _compare_all(self, olds: Sequence[Old], *, is_main: bool) -> Procedure[list[Verdict]]:
        """Compare the revisions at some bases with the present code."""
        # The same code may have run with several versions of its libraries. The last ones are
        # meant, unless the user has named the base.
        latest_first = sorted(olds, key=lambda old: -old.revision.used_at)
        chosen: dict[object, Old] = {}
        for old in latest_first:
            versions = old.revision.versions if self._bases.since else ()
            chosen.setdefault((old.base.since, old.revision.code, versions), old)

        # An import cannot be taken back, so begin with the calls that have imported least.
        verdicts: list[Verdict] = []
        for old in sorted(chosen.values(), key=lambda old: len(old.revision.user_modules)):
            doubts = self._report.doubts if is_main else {}
            try:
                verdict = yield from self._compare(old, doubts)
            except (SerializationError, UncheckableInput) as error:
                doubts[error.brief if isinstance(error, NoKey) else str(error)] = None
                continue

            # An earlier run with other values is like one with other arguments.
            has_other_values = find_differing_values(old.revision.values, verdict.present.values)
            if has_other_values and old is not latest_first[0]:
                continue
            if is_main:
                self._note(verdict.tally, verdict.present.code)
            if verdict.change is None or all(verdict.name != each.name for each in verdicts):
                verdicts.append(verdict)
        return verdicts

    def _compare(self, old: Old, doubts: dict[str, None]) -> Procedure[Verdict]:
        """Compare one old revision with the present code.

        Raises:
            SerializationError: The present code cannot be found, hashed or read.
        """
        subject = self._subject
        before = old.revision
        call = self._call or repeat_call(subject.keys, before, values={})
        loaded = self._read_source(call, old)

        # An import leaves out what a program does when it runs. If the old run has assigned a
        # global whose statement is unchanged, assume that the next run will do the same.
        assumed = []
        if self._call is None:
            digests: dict[str, bytes] = {}
            for code in call.reachable_code:
                digests |= code.digests_by_label
            literals = digests.keys() - {value.label for value in loaded.values}
            assigned = [
                value
                for value in before.values
                if value.label in literals
                and (
                    digests[value.label] == value.digest
                    or is_global_unedited(value.name, old, loaded)
                )
            ]
            loaded = loaded._replace(values=(*loaded.values, *assigned))
            assumed = [value for value in assigned if digests[value.label] != value.digest]
            if assumed:
                values = {value.label: value.digest for value in assumed}
                call = repeat_call(subject.keys, before, values)
                doubts[describe_assignment([value.name for value in assumed])] = None

        description = self._describe(call)
        upgrades = find_upgrades(before, self._version_reader(call, description.files))
        versions = dict(before.versions) | {each.dependency: each.new for each in upgrades}
        present = replace(
            description.to_revision(subject.scheme),
            source=loaded.hash_files(),
            values=loaded.values,
            versions=tuple(versions.items()),
        )

        old_place = diffs.Place(before.path, top_level_name(before.qualname))
        new_place = diffs.Place(present.path, top_level_name(present.qualname))
        differences = diffs.compare(old.source, loaded.source, renamed={old_place: new_place})
        if self._call is None:
            doubts |= dict.fromkeys(find_doubts(subject.scheme, loaded, old, present))

        # Another function of this command may have imported a module that the old run did not.
        is_unedited = self._bases.at(SameCode(loaded.working_copy), {before: old.prefix})
        has_same_values = not find_differing_values(before.values, present.values)
        is_moved = old.prefix != self._prefixes[0]
        if is_unedited and has_same_values and not is_moved and present.code != before.code:
            if present.user_modules == before.user_modules and not has_selected_code(before):
                raise SerializationError("its code differs in a way that no diff would show")
            present = replace(present, code=before.code)
            differences = []

        # Check the results as they are now, and as they would be if the change were kept.
        change: Change | None = Change(before.code, present.code, upgrades)
        if self._kept.covers(before.code, present.code, upgrades):
            change = None
        tally = yield from self._examine(call, present.code, old, change)
        if change is None or not tally.loss.results:
            return Verdict(subject, old, present, tally)

        old_side = Side(before, old.source)
        new_side = Side(present, loaded.source)
        refusals = find_refusals(change, old_side, new_side, self._checkout, self._moved_callees)
        if self._call is None and has_selected_code(before):
            refusals.append("its arguments select code, which only a real call can compare")
        if is_moved and not subject.follows_moves:
            refusals.append("a function with stale= cannot use results from before a move")

        conditions = [f"a run sets {value.name} as before" for value in assumed]
        conditions += [
            f"a result holds no object of the class {name}, whose attributes may have changed"
            for name in find_changed_classes(old.source, loaded.source)
        ]
        return Verdict(
            subject,
            old,
            present,
            tally,
            change=change,
            differences=differences,
            refusals=refusals,
            conditions=conditions,
        )

    def _examine(self, call: Call, code: Code, old: Old, change: Change | None) -> Procedure[Tally]:
        def is_edited(path: str) -> bool:
            base = old.base
            return isinstance(base, Commit) and os_path.realpath(path) in base.changed_files

        kept = self._kept
        return Examination(
            scheme=self._subject.scheme,
            trust=self._subject.trust,
            call=call,
            code=code,
            old=old.revision,
            is_edited=is_edited,
            kept=kept,
            kept_after=kept if change is None else KeptChanges((*kept.changes, change)),
            may_read_arguments=self._call is None,
        ).run(self._stored)

    def _note(self, tally: Tally, code: Code) -> None:
        self._report.examined |= tally.examined
        self._report.doubts |= tally.doubts
        self._report.kept_change_ids |= {each.id for each in self._kept.changes if each.new == code}

    def _describe(self, call: Call) -> Description:
        return describe(call, self._subject.keys.code_of(call), self._subject.scheme)

    def _read_working_copy(self) -> WorkingCopy:
        """Return the working copy, including those modules of the function that are outside it."""
        scheme = self._subject.scheme
        with suppress(SerializationError):
            code = (
                self._call.reachable_code if self._call else [scheme.code.current_version().reach]
            )
            if loaded := read_source(code, scheme.settings):
                return loaded.working_copy
        return WorkingCopy(self._checkout)

    def _read_source(self, call: Call, old: Old) -> LoadedSource:
        loaded = read_source(call.reachable_code, self._subject.scheme.settings)
        if loaded is None:
            raise SerializationError("its source is not available, or was edited after its import")

        # Only a run shows which files a worker or a plugin loads, so take the old run's word.
        traced = source_files_in(old.revision.versions, self._subject.scheme.input_checker)
        is_readable = loaded.working_copy.text_at
        return loaded.with_whole_files(
            file
            for file in traced
            if self._call is None or is_readable(path_in_checkout(file, self._checkout))
        )

    def _version_reader(
        self, call: Call, files: Sequence[str] | None
    ) -> Callable[[Dependency], str | None]:
        checker = self._subject.scheme.input_checker
        if self._call is None:
            return partial(read_version, checker=checker)
        return version_reader_for(call, files or (), checker)


def _has_imported_more(verdict: Verdict) -> bool:
    """Return whether this process has loaded a module of which the old calls had only the file."""
    old_files, present_files = (
        {file.path for file in revision.source if WHOLE_FILE in file.names}
        for revision in (verdict.old.revision, verdict.present)
    )
    return not old_files <= present_files
