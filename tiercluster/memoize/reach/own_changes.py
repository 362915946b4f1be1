"""Keeps a cached function's key stable when the function changes a variable that it also reads.

A variable that the code changes itself, such as a memo or a model that is loaded on first use,
keeps its earlier hash until something else changes it. Otherwise each call would change its own
key, and a new process would never be in the state that a result was stored for.

A change by any other code is an input, though: ``predict`` must see what a cached ``fit`` did to a
model.
"""

from __future__ import annotations

from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing.changes import accept_if_only_fills
from tiercluster.memoize.symbols import Symbol

from .findings import Findings, HashedVariable, OwnChange, VariableId
from .lazy_loads import find_lazy_loads

MAX_OWN_CHANGES: Final = 1024  # variables whose change by a cached function is remembered

_latest_changes: Recent[VariableId, OwnChange] = Recent(MAX_OWN_CHANGES)


def latest_own_change(variable_id: VariableId) -> OwnChange | None:
    """Return the last change that any cached function has made to a variable."""
    return _latest_changes.get(variable_id)


def variables_changed_by(reach: Findings) -> frozenset[VariableId]:
    """Return the variables that were last changed by the code in this reach."""
    return frozenset(
        change.before.id for change in reach.writes.changes if _could_have_made(reach, change)
    )


def accept_own_changes(before: Findings, after: Findings) -> list[Symbol]:
    """Remember the changes that a function has made during its run, so that keys ignore them.

    Args:
        before: The function's code and variables before the run.
        after: The same after the run.

    Returns:
        The symbols that something other than the function must have changed.
    """
    changed = [
        symbol
        for symbol, old_digest in before.symbols.items()
        if symbol in after.symbols and after.symbols[symbol] != old_digest
    ]

    changed_by_others = []
    for symbol in changed:
        old = before.variables.get(symbol)
        new = after.variables.get(symbol)
        if old is None or new is None:
            changed_by_others.append(symbol)  # it is code, rather than a variable
            continue

        is_own_change = _accept_change(before, old, new)
        if not is_own_change:
            changed_by_others.append(symbol)
    return changed_by_others


def _accept_change(reach: Findings, old: HashedVariable, new: HashedVariable) -> bool:
    """Remember a variable's change if the function's code explains it; otherwise return False."""
    is_same_object = old.value_id == new.value_id
    if is_same_object and accept_if_only_fills(old.fingerprint, new.fingerprint):
        return True  # a library has only filled its internal caches

    # A method can mutate an object, but only an assignment can replace it.
    if is_same_object:
        writers = reach.writes.writers[old.id.name]
    else:
        writers = reach.writes.assigners[old.id.name]
    if not writers:
        return False

    _remember_change(reach, old, new, frozenset(writers))
    return True


def _remember_change(
    reach: Findings, old: HashedVariable, new: HashedVariable, writers: frozenset[str]
) -> None:
    """Record that a function has changed a variable, and whether that was only lazy loading."""
    earlier = _earlier_change(reach, old.id)
    if earlier and earlier.digest_after == new.fingerprint.digest:
        return  # this run has not changed the variable any further

    loads = find_lazy_loads(old.id.name, old.contents, new.contents, reach.definitions.functions)
    if earlier and loads:
        # The new record replaces the earlier one, so it has to describe both changes. Together
        # they are lazy loading only if each of them is.
        if earlier.loads:
            loads_by_name = {load.name: load for load in [*loads, *earlier.loads]}
            loads = list(loads_by_name.values())
        else:
            loads = []

    change = OwnChange(
        before=old,
        digest_after=new.fingerprint.digest,
        writers=writers,
        is_in_place=old.value_id == new.value_id,
        loads=loads,
    )
    _latest_changes.put(old.id, change)


def _earlier_change(reach: Findings, variable_id: VariableId) -> OwnChange | None:
    """Return the change that this code had made to a variable in an earlier run, if any."""
    for change in reach.writes.changes:
        if change.before.id == variable_id and _could_have_made(reach, change):
            return change
    return None


def _could_have_made(reach: Findings, change: OwnChange) -> bool:
    """Return whether the code in a reach contains all functions that may have made a change."""
    writers = reach.writes.writers[change.before.id.name]
    if change.writers <= writers:
        return True

    # For lazy loading, it is enough that the code contains the functions that do the loading.
    loaders = {loader for load in change.loads for loader in load.loaders}
    return bool(writers and loaders) and loaders.issubset(reach.definitions.functions)
