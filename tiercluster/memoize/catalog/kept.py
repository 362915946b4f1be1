"""Keeps results across a change, undoes that, and finds the code whose results are kept.

A kept change leads from a function's new code to its old code, so the changes form a graph:

    edit 2                   upgrade of pandas        edit 1
    third code ------------> second code -----------> second code ------------> first code

A call may use the results of every code that can be reached from its own.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.errors import Refused, UnknownRef
from tiercluster.operations.operations import GetOp
from tiercluster.operations.steps import Procedure
from tiercluster.values.envelopes import tag_ids

from .call_tags import CallTags
from .catalog import LAST_USE_TTL_S, Catalog
from .entry_keys import HISTORY, KEPT_CHANGES, KEPT_LINKS
from .revisions import (
    MAX_KEPT_CHANGES,
    Change,
    Code,
    History,
    KeptLinks,
    KeptList,
    Link,
    Revision,
    Upgrade,
    parse,
    read_all,
    update,
)

MAX_PATHS: Final = 1000  # that are followed from one code; a result beyond them is a miss
MAX_REMEMBERED_CODES: Final = 64

# For each earlier code, the ways to reach it. Each way is given by the upgrades along it.
Ancestors = dict[Code, list[frozenset[Upgrade]]]


class KeptChanges:
    """The graph of one function's kept changes. It is false if there are none.

    Args:
        changes: The changes, oldest first.
        later_prefixes: For those that were kept after a move, the function's new prefix, by id.
    """

    def __init__(
        self, changes: tuple[Change, ...] = (), later_prefixes: Mapping[str, str] | None = None
    ) -> None:
        self.changes = changes
        self._later_prefixes = later_prefixes or {}
        self.has_upgrades = any(change.upgrades for change in changes)
        self._ancestors = Recent[Code, Ancestors](MAX_REMEMBERED_CODES)

    def __bool__(self) -> bool:
        return bool(self.changes)

    def name_of(self, change: Change, catalog: Catalog) -> str:
        return self._later_prefixes.get(change.id, catalog.result_prefix) + change.id

    def followed_by(self, later: KeptChanges, prefix: str) -> KeptChanges:
        """Add the changes that the function has under the prefix that it was moved to."""
        prefixes = {each.id: prefix for each in later.changes} | dict(later._later_prefixes)
        return KeptChanges(self.changes + later.changes, {**self._later_prefixes, **prefixes})

    def covers(self, old: Code, new: Code, upgrades: tuple[Upgrade, ...]) -> bool:
        """Return whether kept changes lead from one code to another, across these upgrades."""
        paths = self.ancestors_of(new).get(old, ())
        return any(path.issuperset(upgrades) for path in paths)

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
    """Return the changes that keep results under this name, even those from after a move."""
    entries = yield from read_all(catalog.keys)
    kept = KeptChanges(entries.kept.changes)

    seen = {catalog.result_prefix}
    unread = [(catalog.result_prefix, link.function) for link in entries.links.successors]
    for earlier_prefix, prefix in unread:
        entries = yield from read_all(Catalog(catalog.api, prefix).keys)
        if prefix not in seen and earlier_prefix in entries.moved_from:
            seen.add(prefix)
            kept = kept.followed_by(KeptChanges(entries.kept.changes), prefix)
            unread += [(prefix, link.function) for link in entries.links.successors]
    return kept


def name_of_change(catalog: Catalog, change: Change) -> str:
    """Return the word that names a change in commands, such as "shop.report:3f9a1c2b7d"."""
    return catalog.result_prefix + change.id


def tag_of_kept_results(prefix: str) -> str:
    """Return the tag that a cached function inherits by using a kept result of this one."""
    return f"\0kept:{prefix}"


def tags_of_dependents(prefix: str) -> list[bytes]:
    """Return the tag ids of the results that may be built on a kept result of this function.

    A caller cannot see the calls in its worker processes, so it has the tag for any call instead.
    """
    return [*tag_ids([tag_of_kept_results(prefix)]), CallTags.of_function(prefix).any]


def keep(catalog: Catalog, change: Change, moved_from: str | None = None) -> Procedure[None]:
    """Declare a change harmless, so that the results from before it are hits again.

    Args:
        catalog: The function's catalog.
        change: The change.
        moved_from: The prefix of the function's keys before the change, if it had another one.

    Raises:
        Refused: The function has `MAX_KEPT_CHANGES` already.
        Unavailable: An outage may hide the changes that were kept earlier.
    """

    def update_links(links: KeptLinks) -> KeptLinks:
        moves = () if moved_from is None else (Link(change.id, moved_from),)
        undone = tuple(link for link in links.undone if link.change_id != change.id)
        return replace(links, undone=undone).merged_with(KeptLinks(moves=moves))

    def add_change(kept: KeptList) -> KeptList:
        if len(kept.without(change.id).changes) == MAX_KEPT_CHANGES:
            oldest = name_of_change(catalog, kept.changes[0])
            raise Refused(
                f"a function can have at most {MAX_KEPT_CHANGES} kept changes. Undo one that is "
                f"no longer needed; the oldest is {oldest}"
            )
        return kept.with_changes((replace(change, kept_at=time.time()),))

    yield from catalog.api.store.check_listable()
    if moved_from is not None:  # `prune` and the listings must find the move from its old end
        successor = KeptLinks(successors=(Link(change.id, catalog.result_prefix),))
        old_key = Catalog(catalog.api, moved_from).keys.entry(KEPT_LINKS)
        yield from update(KeptLinks, old_key, partial(KeptLinks.merged_with, other=successor))
    yield from update(KeptLinks, catalog.keys.entry(KEPT_LINKS), update_links)
    yield from update(KeptList, catalog.keys.entry(KEPT_CHANGES), add_change)


def add_revision(catalog: Catalog, revision: Revision) -> Procedure[None]:
    add = partial(History.with_revision, new=revision)
    yield from update(History, catalog.keys.entry(HISTORY), add, ttl_s=LAST_USE_TTL_S)


def add_unless_undone(
    kept_key: bytes, links_key: bytes, changes: Collection[Change]
) -> Procedure[list[Link]]:
    """Keep the changes from an archive. Return those that were undone, and so are left out."""
    read = GetOp((links_key,))
    yield read
    undone = {link.change_id: link for link in parse(KeptLinks, read.datas[0]).undone}

    added = tuple(change for change in changes if change.id not in undone)
    yield from update(KeptList, kept_key, partial(KeptList.with_changes, added=added))
    return [undone[change.id] for change in changes if change.id in undone]


def add_links(kept_key: bytes, links_key: bytes, links: KeptLinks) -> Procedure[None]:
    """Add the links from an archive. A change that is kept here does not count as undone."""
    read = GetOp((kept_key,))
    yield read
    kept_ids = {change.id for change in parse(KeptList, read.datas[0]).changes}

    undone = tuple(link for link in links.undone if link.change_id not in kept_ids)
    add = partial(KeptLinks.merged_with, other=replace(links, undone=undone))
    yield from update(KeptLinks, links_key, add)


def link_caller(callee: Catalog, link: Link) -> Procedure[None]:
    """Have a caller's change undone whenever a change of a function that it calls is undone."""
    add_link = partial(KeptLinks.merged_with, other=KeptLinks(callers=(link,)))
    yield from update(KeptLinks, callee.keys.entry(KEPT_LINKS), add_link)


def undo(catalog: Catalog, change_id: str) -> Procedure[list[str]]:
    """Stop keeping results across a change, and across those of callers that rest on it.

    Returns:
        The names of all these changes.

    Raises:
        UnknownRef: The function has never had such a kept change.
        Unavailable: An outage may hide the change.
    """
    yield from catalog.api.store.check_listable()
    entries = yield from read_all(catalog.keys)
    known_ids = {change.id for change in entries.kept.changes}
    known_ids |= {link.change_id for link in entries.links.undone}
    if change_id not in known_ids:
        raise UnknownRef(f"{catalog.result_prefix}{change_id} is not a kept change")

    # Each step is repeated for a change that has gone already, as an earlier try may have failed.
    found = [Link(change_id, catalog.result_prefix)]
    for undone in found:
        keys = Catalog(catalog.api, undone.function).keys
        add_undone = partial(KeptLinks.merged_with, other=KeptLinks(undone=(undone,)))
        links = yield from update(KeptLinks, keys.entry(KEPT_LINKS), add_undone)

        # Callers may have stored results that are built from kept ones. A caller reads the tag's
        # token before it reads the changes, so the change must go first.
        remove_change = partial(KeptList.without, change_id=undone.change_id)
        yield from update(KeptList, keys.entry(KEPT_CHANGES), remove_change)
        yield from catalog.api.tags.invalidate_ids(tags_of_dependents(undone.function))

        for link in links.entry.callers:
            of_caller = Link(link.their_change_id, link.function)
            if link.change_id == undone.change_id and of_caller not in found:
                found.append(of_caller)
    return [each.function + each.change_id for each in found]
