"""Judges the changes that a cached function has made to the variables that it also reads.

A hit skips such a change, so the result is normally not stored. Two kinds of change are harmless: a
value that is loaded on first use, and a library's own bookkeeping. Such a variable keeps its
earlier hash until something else changes it. Otherwise the first call would change its own key, and
a new process would never be in the state that the later results were stored for.

A change by any other code is an input: ``predict`` must see what a cached ``fit`` did to a model.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing.changes import accept_if_only_fills, advice_for_change
from tiercluster.memoize.hidden_inputs import HiddenInput, untracked_option
from tiercluster.memoize.symbols import Symbol

from . import messages
from .findings import Findings, HarmlessChange, HashedVariable, VariableId
from .lazy_loads import WHOLE_VARIABLE, find_lazy_loads

MAX_HARMLESS_CHANGES: Final = 1024  # variables whose change by a cached function is remembered

_latest_changes: Recent[VariableId, HarmlessChange] = Recent(MAX_HARMLESS_CHANGES)


def latest_harmless_change(variable_id: VariableId) -> HarmlessChange | None:
    """Return the last change that any cached function has made to a variable."""
    return _latest_changes.get(variable_id)


def variables_changed_by(reach: Findings) -> frozenset[VariableId]:
    """Return the variables that were last changed by the code in this reach."""
    return frozenset(
        change.before.id for change in reach.writes.changes if _could_have_made(reach, change)
    )


class Changes(NamedTuple):
    """The changes during a run that keep its result from being stored.

    Attributes:
        by_function: The variables that the function itself has changed.
        by_others: The code and variables that something else has changed.
    """

    by_function: list[HiddenInput]
    by_others: list[Symbol]


def accept_harmless_changes(before: Findings, after: Findings) -> Changes:
    """Compare a function's code and variables before and after a run, and judge each change.

    A cache hit does not run the function, so it would skip any change that the function makes. That
    is harmless for some changes, such as loading a model on first use. We remember those, so that
    later keys can ignore them.

    Returns:
        The other changes, divided by who made them. If there are any, the result is not stored.
    """
    changed_symbols = [
        symbol
        for symbol, old_digest in before.digests_by_symbol.items()
        if symbol in after.digests_by_symbol and after.digests_by_symbol[symbol] != old_digest
    ]

    changes = Changes(by_function=[], by_others=[])
    for symbol in changed_symbols:
        old = before.variables.get(symbol)
        new = after.variables.get(symbol)
        if old is None or new is None:
            changes.by_others.append(symbol)  # a function or class was redefined
            continue

        is_same_object = old.value_id == new.value_id
        if is_same_object and accept_if_only_fills(old.fingerprint, new.fingerprint):
            continue  # a library has only filled the object's internal caches

        # A method can mutate an object, but only an assignment can replace it.
        if is_same_object:
            writers = frozenset(before.writes.functions_changing[old.id.name])
        else:
            writers = frozenset(before.writes.functions_assigning[old.id.name])

        if not writers:  # none of the function's own code can have made this change
            changes.by_others.append(symbol)
        elif not _remember_if_harmless(before, old, new, writers):
            changes.by_function.append(messages.changed_variable(symbol, _advice_for(old, new)))
    return changes


def _remember_if_harmless(
    findings: Findings, old: HashedVariable, new: HashedVariable, writers: frozenset[str]
) -> bool:
    """Return whether a function's change to a variable is harmless, and if so, remember it.

    A change is harmless if a cache hit may skip it. That is true of loading a value on first use,
    of filling a cache, and of a library's own bookkeeping. Once the change is remembered, later
    keys use the variable's hash from before the change.

    Args:
        findings: The function's code and variables.
        old: The variable before the run.
        new: The variable after the run.
        writers: The names of the functions that may have made the change.
    """
    # An earlier run of the function may already have changed the variable harmlessly.
    earlier_change = _earlier_change(findings, old.id)
    if earlier_change and earlier_change.digest_after == new.fingerprint.digest:
        return True  # this run has not changed the variable any further

    functions = findings.definitions.functions
    lazy_loads = find_lazy_loads(old.id.name, old.snapshots, new.snapshots, functions)
    if earlier_change:
        # Only one change is remembered for each variable, so it has to include the earlier loads.
        # The two changes count as lazy loading only if each of them does.
        if earlier_change.loads and lazy_loads:
            loads_by_name = {load.name: load for load in [*lazy_loads, *earlier_change.loads]}
            lazy_loads = list(loads_by_name.values())
        else:
            lazy_loads = []

    is_harmless = lazy_loads or old.is_library_state or _has_filled_cache(old, new)
    if not is_harmless:
        return False

    change = HarmlessChange(
        before=old, digest_after=new.fingerprint.digest, writers=writers, loads=lazy_loads
    )
    _latest_changes.put(old.id, change)
    return True


def _has_filled_cache(old: HashedVariable, new: HashedVariable) -> bool:
    """Return whether a dict with a name such as ``_cache`` has grown."""
    from .summaries import is_cache_name  # noqa: PLC0415

    if not (is_cache_name(old.id.name) and old.snapshots and new.snapshots):
        return False
    return new.snapshots[WHOLE_VARIABLE].size > old.snapshots[WHOLE_VARIABLE].size


def _advice_for(old: HashedVariable, new: HashedVariable) -> str:
    """Return how to declare that a change does not matter, without ever hiding a model."""
    holds_objects = bool(new.fingerprint.objects or new.fingerprint.classes) or new.has_tensors
    if holds_objects or not old.id.name:
        return advice_for_change(old.fingerprint, new.fingerprint)
    option = untracked_option([old.id.name])
    return f"If the variable cannot affect the result, pass {option}"


def _earlier_change(reach: Findings, variable_id: VariableId) -> HarmlessChange | None:
    """Return the change that this code had made to a variable in an earlier run, if any."""
    for change in reach.writes.changes:
        if change.before.id == variable_id and _could_have_made(reach, change):
            return change
    return None


def _could_have_made(reach: Findings, change: HarmlessChange) -> bool:
    """Return whether the code in a reach contains all functions that may have made a change."""
    writers = reach.writes.functions_changing[change.before.id.name]
    if change.writers <= writers:
        return True

    # For lazy loading, it is enough that the code contains the functions that do the loading.
    loaders = {loader for load in change.loads for loader in load.loaders}
    return bool(writers and loaders) and loaders.issubset(reach.definitions.functions)
