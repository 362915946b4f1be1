"""Keeps a cached function's key stable when the function changes a variable that it also reads.

A variable that the code changes itself, such as a memo or a model that is loaded on first use,
keeps its earlier hash until something else changes it. Otherwise each call would change its own
key, and a new process would never be in the state that a result was stored for.

A change by any other code is an input, though: ``predict`` must see what a cached ``fit`` did to a
model.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing.changes import accept_if_only_fills
from tiercluster.memoize.symbols import Symbol

from .findings import Findings, HashedVariable, OwnChange, VariableId
from .lazy_loads import LazyLoad, find_lazy_loads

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
        before: The hashes of the function's code and variables before the run.
        after: The same after the run.

    Returns:
        The names of the code and variables that something other than the function has changed.
    """
    changed_by_others = []
    for symbol in _changed_symbols(before, after):
        old = before.variables.get(symbol)
        new = after.variables.get(symbol)
        if old is None or new is None:
            changed_by_others.append(symbol)  # it is code, rather than a variable
            continue

        is_same_object = old.value_id == new.value_id
        if is_same_object and accept_if_only_fills(old.fingerprint, new.fingerprint):
            continue  # a library has only filled its internal caches

        writers = _possible_writers(before, old.id.name, is_same_object=is_same_object)
        if writers:
            _remember_change(before, old, new, writers)
        else:
            changed_by_others.append(symbol)
    return changed_by_others


def _changed_symbols(before: Findings, after: Findings) -> list[Symbol]:
    return [
        symbol
        for symbol, old_digest in before.symbols.items()
        if symbol in after.symbols and after.symbols[symbol] != old_digest
    ]


def _possible_writers(code: Findings, name: str, *, is_same_object: bool) -> frozenset[str]:
    """Return the functions in some code that can have changed the variable called ``name``."""
    # A method can mutate an object, but only an assignment can replace it.
    if is_same_object:
        return frozenset(code.writes.writers[name])
    return frozenset(code.writes.assigners[name])


def _remember_change(
    code: Findings, old: HashedVariable, new: HashedVariable, writers: frozenset[str]
) -> None:
    """Record that a cached function has changed a variable from ``old`` to ``new``.

    ``code`` is everything that the function refers to, and ``writers`` names the functions in it
    that may have made the change.
    """
    earlier_change = _earlier_change(code, old.id)
    if earlier_change and earlier_change.digest_after == new.fingerprint.digest:
        return  # this run has not changed the variable any further

    loads = find_lazy_loads(old.id.name, old.contents, new.contents, code.definitions.functions)
    if earlier_change:
        # The new record replaces the earlier one, so it has to describe both changes.
        loads = _combine_loads(earlier_change.loads, loads)

    change = OwnChange(
        before=old,
        digest_after=new.fingerprint.digest,
        writers=writers,
        is_in_place=old.value_id == new.value_id,
        loads=loads,
    )
    _latest_changes.put(old.id, change)


def _combine_loads(earlier: Sequence[LazyLoad], later: Sequence[LazyLoad]) -> list[LazyLoad]:
    """Return what two changes have loaded lazily, or nothing unless both were lazy loading."""
    if not earlier or not later:
        return []
    loads_by_name = {load.name: load for load in [*later, *earlier]}
    return list(loads_by_name.values())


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
