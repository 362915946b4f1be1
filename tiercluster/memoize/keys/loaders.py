"""Makes results depend on the files behind values that were loaded once and kept in memory.

A loader is a function under `functools.cache` (a *helper*), or one that fills a variable on first
use. Its *history* lists the files that it has read, for the later runs that use its value.

A loader reads its files only once, but each result that is computed with the loaded value depends
on them.

    it ran during a cached call --> its files, and what it has inherited, go to later runs too
    it ran outside of any --------> the value that it holds is the input (`memo_values`)
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from types import FunctionType
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from tiercluster.memoize.code.call_results import changes_result_of
from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import memo_values
from tiercluster.memoize.inputs.active_watches import RUNNING, Caller
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.memoize.inputs.watching import MAX_WATCHED, Watch
from tiercluster.memoize.reach.lazy_loads import may_load_attribute
from tiercluster.platforms.paths import os_path

from .call import Call


@dataclass
class Inherited:
    """The tags and the expiry of the cached results that a loader has used.

    Attributes:
        is_complete: False if the tokens may not cover all of those results.
        expires_at: The monotonic time at which the first of those results expires.
    """

    tokens: dict[bytes, bytes] = field(default_factory=dict)
    is_complete: bool = True
    expires_at: float = inf


# By the `inheritance.Source` of each function that has run the loader.
InheritedByFunction = dict[Any, Inherited]


@dataclass
class _History:
    """What is known about how a loader's values came about.

    Attributes:
        files: The files that it has read, and whose code opened each.
        stringified_paths: The paths that it has turned into text, perhaps for native code.
        inherited_by_function: The expiry and tags of the cached results that it has used.
        misses_after_last_call: How often a memoized function had run by the last cached call's end.
        has_run_outside_cached_calls: Whether it has values whose loading we did not see.
    """

    files: dict[str, Caller] = field(default_factory=dict)
    stringified_paths: set[str] = field(default_factory=set)
    inherited_by_function: InheritedByFunction = field(default_factory=dict)
    misses_after_last_call: int = 0
    has_run_outside_cached_calls: bool = False


_histories = WeakKeyDictionary[Any, _History]()


class Inheriting(Protocol):
    """The part of a run's `inheritance.Inheritance` that loaders need."""

    def pass_on_to_loader(self, inherited_by_function: InheritedByFunction) -> None:
        """Add what the run has inherited to what a loader passes on."""

    def inherit(self, inherited_by_function: InheritedByFunction) -> None:
        """Make the run's result depend on what a loader passes on."""


class Loaders:
    """The loaders that one run may use. Create this right before the run."""

    def __init__(self, call: Call, watch: Watch, inheritance: Inheriting | None) -> None:
        """Take a snapshot of each `functools.cache` helper that a cached function may call.

        After the run, the counters of each helper show whether it has loaded a new value, or
        returned an old one whose files the result then depends on.
        """
        self._watch = watch
        self._inheritance = inheritance
        self._hits_before: dict[Any, int] = {}  # how often each helper had returned an old value
        self._changes_before: dict[Any, int] = {}  # how often its values had been modified

        for memoized in _memoized_functions_of(call):
            counters = memoized.cache_info()
            self._hits_before[memoized] = counters.hits

            # Since the last cached call, the program may have cleared the helper's cache, or called
            # the helper directly. The counters show both.
            history = _histories.setdefault(memoized, _History())
            value_count = counters.currsize
            misses = counters.misses

            was_cleared = value_count == 0 or misses < history.misses_after_last_call
            if was_cleared:  # its old values are gone, so their files no longer matter
                history = _History()
                _histories[memoized] = history

            has_run_since = value_count > 0 and misses != history.misses_after_last_call
            if has_run_since:  # we did not see which files it read
                history.has_run_outside_cached_calls = True

            # Hash the helper's values, to compare them after the run.
            values = memo_values.values_of(memoized, hash_by={})
            is_inside_cached_call = bool(RUNNING)
            values.update(memoized, is_by_cached_call=is_inside_cached_call)
            self._changes_before[memoized] = values.change_count

    def record(
        self, call: Call, arguments: Sequence[Any], filled_before: Container[Any]
    ) -> list[HiddenInput]:
        """Remember what the loaders have read in this run, and add what they had read before.

        Args:
            call: The call, after its run.
            arguments: Its arguments. A file that they name is an input of any call that names it,
                and of no other.
            filled_before: The memoized functions in plugins that held values when the run began.

        Returns:
            The loaded values that should be inputs, but cannot be hashed.
        """
        # After ``if model is None: model = load(path)``, later runs use the model without reading
        # its file. So each such variable has a `_History` of the files that went into it. This run
        # inherits that history, and then adds its own reads to it.
        lazy_loads: list[tuple[Any, Iterable[FunctionType]]] = []
        for code in (*call.reachable_code, *call.reachable_code_after):
            lazy_loads += [(load, load.loaders) for load in code.writes.loads]

        # The same goes for an attribute of an argument.
        functions = [each for code in call.reachable_code for each in code.definitions.functions]
        for attribute in call.lazily_loaded_attributes:
            methods = [each for each in functions if may_load_attribute(each, attribute.name)]
            lazy_loads.append((attribute, methods))

        cached_function = innermost(call.reachable_code[0].origin.root)
        for variable, loaders in lazy_loads:
            if variable in _histories:
                history = _histories[variable]
                self._add_earlier_inputs(history)

                # The cached function may contain the loading code itself. This run has skipped that
                # code, so the files that it has read now did not go into the variable.
                other_loaders = [loader for loader in loaders if loader is not cached_function]
                self._remember_inputs(history, other_loaders, arguments)
            else:
                history = _histories.setdefault(variable, _History())
                self._remember_inputs(history, loaders, arguments)

        hidden_inputs: list[HiddenInput] = []
        for memoized in _memoized_functions_of(call):
            # A helper in a plugin is discovered only during the run, so it has no snapshot.
            has_snapshot = memoized in self._hits_before
            has_unseen_values = memoized in filled_before and not has_snapshot
            hidden_inputs += self._record_memoized(
                call, memoized, arguments, has_unseen_values=has_unseen_values
            )
        return hidden_inputs

    def _record_memoized(
        self, call: Call, memoized: Any, arguments: Sequence[Any], *, has_unseen_values: bool
    ) -> list[HiddenInput]:
        """After a run, make its result depend on what it got from a `functools.cache` helper.

        Say that ``load_rates()`` is such a helper, and reads rates.csv only on its first call. A
        later run opens no file, but its result must still depend on rates.csv.

        Args:
            call: The call that has just run.
            memoized: The helper.
            arguments: The values that were passed to the call.
            has_unseen_values: The helper held values before the run, but has no snapshot of them.

        Returns:
            The reasons, if any, why the result cannot safely depend on the helper's values.
        """
        # 1. Find out from the helper's counters whether the run has called it.
        counters = memoized.cache_info()
        history = _histories.setdefault(
            memoized, _History(has_run_outside_cached_calls=has_unseen_values)
        )
        has_loaded_new_value = counters.misses != history.misses_after_last_call
        has_reused_old_value = counters.hits > self._hits_before.get(memoized, 0)

        # 2. Find out whether the run has modified any of the helper's values.
        values = memo_values.values_of(memoized, hash_by={})
        may_change_new_values = has_loaded_new_value and _changes_values_of(call, memoized)
        change_count_before = self._changes_before.get(memoized, values.change_count)
        values.update(
            memoized,
            is_by_cached_call=not has_unseen_values,  # an unseen value may be older than this run
            may_change_new_values=may_change_new_values,
        )
        were_values_modified = values.change_count > change_count_before

        # 3. Add the helper's earlier files, and its values, to the inputs of this run.
        if has_reused_old_value:
            self._add_earlier_inputs(history)
        hidden_inputs: list[HiddenInput] = []
        if has_reused_old_value or has_loaded_new_value:
            if were_values_modified:
                hidden_inputs.append(_describe_change(memoized))
            hidden_inputs += self._record_values(memoized, values, history)

            # Native code may have got the folders that the values name.
            for folder in filter(os_path.isdir, values.plain_strings()):
                self._watch.record_stringified_path(folder, Caller.USER)

        # 4. Remember what the helper has read during this run, for the runs that reuse its values.
        self._remember_inputs(history, [innermost(memoized)], arguments)
        history.misses_after_last_call = counters.misses
        return hidden_inputs

    def _remember_inputs(
        self, history: _History, loaders: Iterable[Any], arguments: Sequence[Any]
    ) -> None:
        """Remember what went into a value that this run has loaded, for the runs that reuse it.

        ``loaders`` are the functions that may have loaded the value. What they have used is added
        to the value's ``history``. ``arguments`` are those of the cached call.
        """
        codes = [loader.__code__ for loader in loaders if type(loader) is FunctionType]

        opened_files: dict[str, Caller] = {}
        for code in codes:
            opened_files |= self._watch.reads_by_code.get(code, {})

        # Native code may have read the paths that the loaders have turned into strings.
        for code in codes:
            if len(history.stringified_paths) <= MAX_WATCHED:
                history.stringified_paths |= self._watch.stringified_paths_by_code.get(code, set())

        # A result that uses the loaded value must expire, or be invalidated, together with any
        # cached results that the loaders have used.
        has_called_cached_function = not self._watch.cached_callers.isdisjoint(codes)
        if has_called_cached_function and self._inheritance is not None:
            self._inheritance.pass_on_to_loader(history.inherited_by_function)

        if opened_files:
            texts = [text for value in arguments for text in strings_in(value)]
            named_by_arguments = set(map(self._watch.absolute, texts))

            for name, caller in opened_files.items():
                # Keep one file more than a watch can hold, so later runs notice the overflow.
                if name not in named_by_arguments and len(history.files) <= MAX_WATCHED:
                    history.files[name] = caller

    def _add_earlier_inputs(self, history: _History) -> None:
        """Make this run depend on everything that went into a value which was loaded earlier."""
        for name, caller in list(history.files.items()):
            self._watch.record_earlier_read(name, caller)
        for name in list(history.stringified_paths):
            self._watch.record_stringified_path(name, Caller.LIBRARY)
        if self._inheritance is not None:
            self._inheritance.inherit(history.inherited_by_function)

    def _record_values(
        self, memoized: Any, values: memo_values.MemoValues, history: _History
    ) -> Iterator[HiddenInput]:
        """Make the result depend on the values that a `functools.cache` helper holds.

        If those values cannot be checked for changes, yield the reason and a remedy.
        """
        name = memo_values.name_of(memoized)
        short_name = name.rpartition(".")[2]
        has_too_many = _has_too_many_to_check(memoized, values, history)
        # For each of the helper's entries, the hashes with which the result would still be valid.
        valid_hashes_by_entry = dict(values.valid_states())
        if not valid_hashes_by_entry and not has_too_many:
            return  # there is nothing to record or to report
        if self._watch.exclusions.excludes_name(f"loaded:{short_name}"):
            return  # the user has opted out with ``untracked=``

        for entry_key, valid_hashes in valid_hashes_by_entry.items():
            self._watch.memo_values[name, entry_key] = valid_hashes

        if has_too_many:
            problem = f"more than {memo_values.MAX_ENTRIES} values, too many to check for changes"
        elif memo_values.UNHASHABLE in values.current_states().values():
            problem = "values from outside any cached call, which cannot be checked"
        else:
            return
        yield HiddenInput(
            f"{short_name} holds {problem}",
            f"List the files that {short_name} reads in depends_on=, and never change its values",
            name=f"loaded:{short_name}",
        )


def _has_too_many_to_check(
    memoized: Any, values: memo_values.MemoValues, history: _History
) -> bool:
    """Return whether a `functools.cache` helper has too many values to hash, and that is unsafe.

    It is safe to skip the values if they are immutable, and we know what went into them.
    """
    if values.has_too_many:  # the cache is large, and has mutable values
        return True

    # We know what went into a value if we saw it being loaded, or if the helper only calculates.
    is_large = memoized.cache_info().currsize > memo_values.MAX_ENTRIES
    if is_large and history.has_run_outside_cached_calls:
        return not memo_values.depends_only_on_arguments(memoized)
    return False


def _changes_values_of(call: Call, memoized: Any) -> bool:
    """Return whether a call's code shows that it changes what a memoized function returns."""
    name = getattr(memoized, "__name__", "")
    return any(
        name in function.__code__.co_names and changes_result_of(function.__code__, name)
        for code in call.reachable_code
        for function in code.definitions.functions
    )


def _describe_change(memoized: Any) -> HiddenInput:
    name = memo_values.name_of(memoized).rpartition(".")[2]
    return HiddenInput(
        f"it changes a value that {name} keeps for later calls, and a cache hit would skip that",
        f"Change a copy, or make the change inside {name}",
        name=f"loaded:{name}",
    )


def _memoized_functions_of(call: Call) -> list[Any]:
    return [
        memoized for code in call.reachable_code for memoized in code.definitions.memoized_helpers
    ]
