"""Keeps results across a change, undoes that, and finds the code whose results are kept.

A kept change leads from a function's new code to its old code, so the changes form a graph:

    edit 2                   upgrade of pandas        edit 1
    third code ------------> second code -----------> second code ------------> first code

A call may use the results of every code that can be reached from its own.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import replace
from functools import partial
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.errors import Refused, UnknownRef
from tiercluster.operations.steps import Procedure

from .catalog import Catalog
from .entry_keys import KEPT_CHANGES
from .revisions import MAX_KEPT_CHANGES, Change, Code, KeptList, Upgrade, read_kept, update

MAX_PATHS: Final = 1000  # that are followed from one code; a result beyond them is a miss
MAX_REMEMBERED_CODES: Final = 64

# For each earlier code, the ways to reach it. Each way is given by the upgrades along it.
Ancestors = dict[Code, list[frozenset[Upgrade]]]


class KeptChanges:
    """The graph of one function's kept changes. It is false if there are none."""

    def __init__(self, changes: tuple[Change, ...] = ()) -> None:
        self.changes = changes
        self.has_upgrades = any(change.upgrades for change in changes)
        self._ancestors = Recent[Code, Ancestors](MAX_REMEMBERED_CODES)

    def __bool__(self) -> bool:
        return bool(self.changes)

    def ancestors_of(self, code: Code) -> Ancestors:
        """Return the codes whose results this one may use: first itself, and then the nearest."""
        ancestors = self._ancestors.get(code)
        if ancestors is not None:
            return ancestors

        ancestors = {}
        unvisited = deque([(code, frozenset[Upgrade]())])
        path_count = 0
        while unvisited and path_count < MAX_PATHS:
            reached, upgrades = unvisited.popleft()
            known_paths = ancestors.setdefault(reached, [])
            if upgrades in known_paths:
                continue
            known_paths.append(upgrades)
            path_count += 1

            for change in reversed(self.changes):
                if change.new == reached:
                    combined = _combine(earlier=change.upgrades, later=upgrades)
                    if combined is not None:
                        unvisited.append((change.old, combined))

        self._ancestors.put(code, ancestors)
        return ancestors

    def versions_kept_for(self, versions: Iterable[str]) -> set[str]:
        """Return the code versions whose results are kept for any of these."""
        reached = set(versions)
        kept_versions = set[str]()
        while True:
            found = {each.old.version for each in self.changes if each.new.version in reached}
            if found <= kept_versions:
                return kept_versions
            kept_versions |= found
            reached |= found

    def find_after(self, version: str, stored_at: float = 0.0) -> list[Change]:
        """Return the changes across which a result of this version and time is kept."""
        reached = {version}
        found: list[Change] = []
        for _ in self.changes:  # A change may have been kept before the one that leads to it.
            found = [change for change in self.changes if change.old.version in reached]
            if reached.issuperset(change.new.version for change in found):
                break
            reached.update(change.new.version for change in found)

        # An upgrade leaves the version as it is, so only the time tells old results from new.
        return [
            change
            for change in found
            if change.new.version != version or stored_at < (change.kept_at or 0)
        ]


def _combine(earlier: Collection[Upgrade], later: frozenset[Upgrade]) -> frozenset[Upgrade] | None:
    """Return the upgrades of two changes in a row; None if the second does not follow the first."""
    combined = {upgrade.dependency: upgrade for upgrade in later}
    for upgrade in earlier:
        following = combined.get(upgrade.dependency)
        if following is None:
            combined[upgrade.dependency] = upgrade
        elif following.old == upgrade.new:
            combined[upgrade.dependency] = replace(following, old=upgrade.old)
        else:
            return None
    return frozenset(upgrade for upgrade in combined.values() if upgrade.old != upgrade.new)


def read_kept_changes(catalog: Catalog) -> Procedure[KeptChanges]:
    kept = yield from read_kept(catalog.keys)
    return KeptChanges(kept.changes)


def name_of_change(catalog: Catalog, change: Change) -> str:
    """Return the word that names a change in commands, such as "shop.report:3f9a1c2b7d"."""
    return catalog.result_prefix + change.id


def tag_of_kept_results(catalog: Catalog) -> str:
    """Return the tag that a cached function inherits by using a kept result of this one."""
    return f"\0kept:{catalog.result_prefix}"


def keep(catalog: Catalog, change: Change) -> Procedure[None]:
    """Declare a change harmless, so that the results from before it are hits again.

    Raises:
        Refused: The function has `MAX_KEPT_CHANGES` already.
        Unavailable: An outage may hide the changes that were kept earlier.
    """

    def add_change(kept: KeptList) -> KeptList:
        if len(kept.without(change.id).changes) == MAX_KEPT_CHANGES:
            oldest = name_of_change(catalog, kept.changes[0])
            raise Refused(
                f"a function can have at most {MAX_KEPT_CHANGES} kept changes. Undo one that is "
                f"no longer needed; the oldest is {oldest}"
            )
        return kept.with_changes((replace(change, kept_at=time.time()),))

    yield from catalog.api.store.check_listable()
    yield from update(KeptList, catalog.keys.entry(KEPT_CHANGES), add_change)


def undo(catalog: Catalog, change_id: str) -> Procedure[Change]:
    """Stop keeping results across a change, and return the change.

    Raises:
        UnknownRef: The function has no such kept change.
        Unavailable: An outage may hide the change.
    """
    yield from catalog.api.store.check_listable()
    kept = yield from read_kept(catalog.keys)
    change = next((change for change in kept.changes if change.id == change_id), None)

    # Callers may have stored results that are built from kept ones. A caller reads the tag's token
    # before it reads the changes, so the change must go first. The tag goes even if the change has
    # gone already, since an earlier try may have failed between the two steps.
    remove_change = partial(KeptList.without, change_id=change_id)
    yield from update(KeptList, catalog.keys.entry(KEPT_CHANGES), remove_change)
    yield from catalog.api.tags.invalidate(tag_of_kept_results(catalog))

    if change is None:
        raise UnknownRef(f"{catalog.result_prefix}{change_id} is not a kept change")
    return change
