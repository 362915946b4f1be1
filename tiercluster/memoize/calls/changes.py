"""Compares a function with its earlier revisions, to find the changes that set results aside."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from tiercluster.memoize.catalog.catalog import Catalog, shorten_digests
from tiercluster.memoize.catalog.entries import read_entries
from tiercluster.memoize.catalog.kept import KeptChanges
from tiercluster.memoize.catalog.losses import Effort, Loss, PresentUse, count_losses
from tiercluster.memoize.catalog.records import CodeVersion, Digests, parse_entry
from tiercluster.memoize.catalog.revisions import (
    Change,
    Code,
    Dependency,
    DependencyKind,
    History,
    Revision,
    Upgrade,
)
from tiercluster.memoize.catalog.versions import python_release_of
from tiercluster.memoize.keys.errors import listed
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.operations.steps import Procedure

MAX_LABELS: Final = 20  # that are stored with a change
# Once newer code has been in use alone for this long, the team has accepted its recomputations.
SETTLED_AFTER_S: Final = 24 * 3600.0

_VALUES = (SymbolKind.GLOBAL, SymbolKind.VARIABLE, SymbolKind.ATTRIBUTE, SymbolKind.DEFAULT)
ESTIMATE: Final = Effort(max_keys=200_000, sample_size=200)  # the user is waiting for the run


class Present(NamedTuple):
    """A function as this process has it.

    Attributes:
        revision: Its code, without any versions or times.
        symbols: The short hashes of its own code and globals.
        read_version: Returns a dependency's version; None if that makes no difference.
        has_other_choices: Tells whether a revision has had other values chosen at run time.
        used_codes: The codes with which this process has called the function before.
    """

    revision: Revision
    symbols: Digests
    read_version: Callable[[Dependency], str | None]
    has_other_choices: Callable[[Revision], bool]
    used_codes: Container[Code]


class Comparison(NamedTuple):
    """The changes that have led to a function's present code and are not kept, nearest first.

    Attributes:
        first_used_at: The Unix time at which the present code was first used, if it has been.
        is_in_sweep: Whether this process has itself used the same code with other values.
    """

    changes: list[Change]
    first_used_at: float | None
    is_in_sweep: bool


def compare(
    catalog: Catalog, history: History, kept: KeptChanges, present: Present
) -> Procedure[Comparison]:
    """Find the earlier revisions whose results the present code would compute again."""
    code = present.revision.code

    # Only the revisions for the same Python and the same kinds of arguments can be compared.
    upgrades_by_revision = {
        revision: _find_upgrades(revision, present)
        for revision in history.revisions
        if revision.passed_code == present.revision.passed_code
        and python_release_of(revision.code.version) == python_release_of(code.version)
    }
    own = [
        revision
        for revision, upgrades in upgrades_by_revision.items()
        if revision.code == code and not upgrades
    ]
    first_used_at = min((revision.first_used_at for revision in own), default=None)

    # A revision that has appeared after ours is a colleague's branch, or an edit that was undone.
    # One with other values from a command line or a caller is like a call with other arguments.
    earlier = [
        revision
        for revision in upgrades_by_revision
        if revision not in own
        and (first_used_at is None or revision.first_used_at < first_used_at)
        and not present.has_other_choices(revision)
    ]

    # Name what differs in each. Of two that are equally near, the one used last stays first.
    version_keys = [catalog.keys.symbols(revision.code.version) for revision in earlier]
    entries = yield from read_entries(version_keys, lambda _, data: parse_entry(CodeVersion, data))
    change_by_revision = {}
    for revision, version_key in zip(earlier, version_keys, strict=True):
        labels = _name_differences(revision.code, entries[version_key], present)
        upgrades = upgrades_by_revision[revision]
        change_by_revision[revision] = Change(revision.code, code, upgrades, labels[:MAX_LABELS])
    earlier.sort(key=lambda revision: _distance(change_by_revision[revision]))

    changes = []
    is_in_sweep = False
    nearer = list(own)
    for revision in earlier:
        change = change_by_revision[revision]
        if not change.upgrades:
            # Nothing was edited if only a callback differs, or what the arguments have selected.
            is_same_source = (
                revision.source is not None and revision.source == present.revision.source
            )
            has_edited_value = any(value.label in change.labels for value in revision.values)
            if (is_same_source and not has_edited_value) or not change.labels:
                continue
            is_in_sweep |= revision.code in present.used_codes and all(
                map(is_global, change.labels)
            )

        is_kept = any(
            path.issuperset(change.upgrades) for path in kept.ancestors_of(code).get(change.old, ())
        )
        is_settled = any(
            successor.used_at - max(successor.first_used_at, revision.used_at) > SETTLED_AFTER_S
            for successor in nearer
        )
        if not (is_kept or is_settled):
            changes.append(change)
        nearer.append(revision)
    return Comparison(changes, first_used_at, is_in_sweep)


def _find_upgrades(revision: Revision, present: Present) -> tuple[Upgrade, ...]:
    upgrades = []
    for dependency, old_version in revision.versions:
        new_version = present.read_version(dependency)
        if new_version is not None and new_version != old_version:
            upgrades.append(Upgrade(dependency, old_version, new_version))
    return tuple(sorted(upgrades, key=lambda each: (each.dependency.name, each.dependency.kind)))


def _name_differences(old: Code, stored: CodeVersion | None, present: Present) -> tuple[str, ...]:
    """Name the code and globals that differ from earlier code, whose hashes are ``stored``."""
    new = present.revision.code
    labels = _differing_labels(
        shorten_digests(dict(old.inputs + old.item_inputs)),
        shorten_digests(dict(new.inputs + new.item_inputs)),
    )
    if old.version != new.version:
        own_labels = _differing_labels(stored.digests, present.symbols) if stored else []
        labels = (own_labels or ["code or globals"]) + labels
    return tuple(labels)


def _differing_labels(old_digests: Digests, new_digests: Digests) -> list[str]:
    """Return the labels whose hashes differ, and then those that were added or removed."""
    old = dict(old_digests)
    new = dict(new_digests)
    edited = [label for label in new if label in old and old[label] != new[label]]
    return edited + sorted(old.keys() ^ new.keys())


def _distance(change: Change) -> int:
    return len(change.labels) + len(change.upgrades)


def is_global(label: str) -> bool:
    """Return whether a label names a value, as opposed to code."""
    return Symbol.parse(label).kind in _VALUES


def price(
    catalog: Catalog,
    kept: KeptChanges,
    comparison: Comparison,
    present: Revision,
    effort: Effort | None = None,
) -> Procedure[list[Loss]]:
    """Count the results that each of a comparison's changes sets aside."""
    if not comparison.changes:
        return []

    def usable_versions(code: Code) -> set[str]:
        return {ancestor.version for ancestor in kept.ancestors_of(code)}

    # Code that has stored nothing may still have keys: those that the running calls have claimed.
    present_versions = usable_versions(present.code)
    if comparison.first_used_at is None:
        present_versions.discard(present.code.version)

    code_labels = [str(Symbol(SymbolKind.CODE, passed.label)) for passed in present.passed_code]
    present_use = PresentUse(
        versions=present_versions,
        code_labels=dict(shorten_digests(dict.fromkeys(code_labels, b""))),
        since=comparison.first_used_at,
    )
    earlier_versions = [usable_versions(change.old) for change in comparison.changes]
    return (yield from count_losses(catalog, earlier_versions, present_use, effort))


def describe_upgrades(upgrades: Sequence[Upgrade]) -> list[str]:
    """Name each changed dependency, as in "library pandas (from 3.0.1 to 3.1.0)"."""
    descriptions = []
    for upgrade in upgrades:
        name = upgrade.dependency.name
        if upgrade.dependency.kind is DependencyKind.SOURCE:
            descriptions.append(f"file {name}")
        else:
            descriptions.append(f"library {name} (from {upgrade.old} to {upgrade.new})")
    return list(dict.fromkeys(descriptions))  # a library may also be in a pickle


def describe_change(change: Change) -> list[str]:
    return [*change.labels, *describe_upgrades(change.upgrades)]


def why_not_keepable(change: Change) -> str | None:
    """Return why results cannot be kept across a change, as a sentence; None if they can."""
    pickled = [
        upgrade.dependency.name
        for upgrade in change.upgrades
        if upgrade.dependency.kind is DependencyKind.PICKLED
    ]
    if pickled:
        return (
            f"The results hold objects of {listed(pickled)}, which another version may load "
            "wrongly. To keep results across upgrades, return plain data instead"
        )
    if change.old.invalidation != change.new.invalidation:
        return (
            "The results cannot be kept, because they lack the new tags or TTL of this function, "
            "or of a cached function that it calls"
        )
    return None
