"""Hands the inputs of a *loader* on to the later runs that use its value.

A loader is a helper under `functools.cache`, or a function that fills a variable on first use. It
reads its files only once, but each result that is computed with the loaded value depends on them.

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

from tiercluster.memoize.code.origins import innermost
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import memo_values
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.memoize.inputs.watching import MAX_WATCHED, RUNNING, Caller, Watch
from tiercluster.memoize.reach.lazy_loads import may_load_attribute
from tiercluster.platforms.paths import os_path

from .call import Call


@dataclass
class Share:
    """The tags and the expiry of the cached results that a loader has used during one function.

    Attributes:
        is_complete: False if some tokens could not be read.
        expires_at: The monotonic time at which the first of those results expires.
    """

    tokens: dict[bytes, bytes] = field(default_factory=dict)
    is_complete: bool = True
    expires_at: float = inf


Estate = dict[Any, Share]  # by the `inheritance.Source` of each function that has run the loader


@dataclass
class _History:
    """What is known about how a loader's values came about.

    Attributes:
        files: The files that it has read, and whose code opened each.
        path_texts: The paths that it has handed over, to native code for all we know.
        estate: The expiry and tags of the cached results that it has used.
        seen_misses: For a helper, how often it had run when the last cached call ended.
        has_unseen_values: Whether a helper has also run outside of cached calls.
    """

    files: dict[str, Caller] = field(default_factory=dict)
    path_texts: set[str] = field(default_factory=set)
    estate: Estate = field(default_factory=dict)
    seen_misses: int = 0
    has_unseen_values: bool = False


_histories = WeakKeyDictionary[Any, _History]()


class Inheriting(Protocol):
    """The part of a run's `inheritance.Heir` that loaders need."""

    def add_to_estate(self, estate: Estate) -> None:
        """Add what the run has inherited to what a loader passes on."""

    def inherit(self, estate: Estate) -> None:
        """Make the run's result depend on what a loader passes on."""


class Loaders:
    """The loaders that one run may use. Create this right before the run."""

    def __init__(self, call: Call, watch: Watch, heir: Inheriting | None) -> None:
        self._watch = watch
        self._heir = heir
        self._hits_before: dict[Any, int] = {}

        for helper in _helpers_of(call):
            info = helper.cache_info()
            history = _histories.setdefault(helper, _History())
            if info.currsize == 0 or info.misses < history.seen_misses:  # it has been cleared
                history = _histories[helper] = _History()
            if info.currsize and info.misses != history.seen_misses:
                history.has_unseen_values = True
            self._hits_before[helper] = info.hits
            memo_values.values_of(helper, {}).update(helper, is_by_cached_call=bool(RUNNING))

    def record(
        self, call: Call, arguments: Sequence[Any], filled_before: Container[Any]
    ) -> list[HiddenInput]:
        """Remember what the loaders have read in this run, and add what they had read before.

        Args:
            call: The call, after its run.
            arguments: Its arguments. A file that they name is an input of any call that names it,
                and of no other.
            filled_before: The helpers in the run's plugins that held values when it began.

        Returns:
            The loaded values that should be inputs, but cannot be hashed.
        """
        cached_function = innermost(call.reaches[0].origin.root)
        for load, all_loaders in _lazy_loads_of(call):
            loaders = list(all_loaders)
            # If the cached function is itself the loader, its later runs read only their own files.
            if load in _histories:
                self._recall(load)
                loaders = [each for each in loaders if each is not cached_function]
            _histories.setdefault(load, _History())
            self._remember(load, loaders, arguments)

        hidden_inputs: list[HiddenInput] = []
        for helper in _helpers_of(call):
            info = helper.cache_info()
            history = _histories.setdefault(
                helper, _History(has_unseen_values=helper in filled_before)
            )
            values = memo_values.values_of(helper, {})
            is_known = helper in self._hits_before
            values.update(helper, is_by_cached_call=is_known or helper not in filled_before)

            has_hits = info.hits > self._hits_before.get(helper, 0)
            if has_hits:
                self._recall(helper)
            if has_hits or info.misses != history.seen_misses:
                hidden_inputs += self._record_values(helper, values, history)
                # The run may have passed a folder from the helper's settings to native code.
                for text in filter(os_path.isdir, values.plain_strings()):
                    self._watch.record_path_text(text, Caller.USER)

            self._remember(helper, [innermost(helper)], arguments)
            history.seen_misses = info.misses
        return hidden_inputs

    def _remember(self, memo: Any, functions: Iterable[Any], arguments: Sequence[Any]) -> None:
        reads: dict[str, Caller] = {}
        codes = [function.__code__ for function in functions if type(function) is FunctionType]
        for code in codes:
            reads |= self._watch.reads_by_code.get(code, {})
            if len(_histories[memo].path_texts) <= MAX_WATCHED:
                _histories[memo].path_texts |= self._watch.path_texts_by_code.get(code, set())

        if self._heir is not None and not self._watch.cached_callers.isdisjoint(codes):
            self._heir.add_to_estate(_histories[memo].estate)
        if not reads:
            return

        files = _histories[memo].files
        named = {self._watch.absolute(text) for value in arguments for text in strings_in(value)}
        for name, caller in reads.items():
            # One file more than a watch can hold makes each later run refuse to store its result.
            if name not in named and len(files) <= MAX_WATCHED:
                files[name] = caller

    def _recall(self, memo: Any) -> None:
        for name, caller in list(_histories[memo].files.items()):
            self._watch.record_earlier_read(name, caller)
        for name in list(_histories[memo].path_texts):
            self._watch.record_path_text(name, Caller.LIBRARY)
        if self._heir is not None:
            self._heir.inherit(_histories[memo].estate)

    def _record_values(
        self, helper: Any, values: memo_values.MemoValues, history: _History
    ) -> Iterator[HiddenInput]:
        """Record the helper's values as inputs of the run, and yield why that is not possible."""
        name = memo_values.name_of(helper)
        short_name = name.rpartition(".")[2]
        declaration = f"loaded:{short_name}"

        states = dict(values.valid_states())
        is_large = helper.cache_info().currsize > memo_values.MAX_ENTRIES
        has_too_many = values.has_too_many or (is_large and history.has_unseen_values)
        if not (states or has_too_many) or self._watch.exclusions.excludes_name(declaration):
            return

        self._watch.memo_values.update({(name, key): valid for key, valid in states.items()})
        if has_too_many:
            problem = f"more than {memo_values.MAX_ENTRIES} values, too many to check for changes"
        elif memo_values.UNHASHABLE in values.current_states().values():
            problem = "values from outside any cached call, which cannot be checked"
        else:
            return
        yield HiddenInput(
            f"{short_name} holds {problem}",
            f"List the files that {short_name} reads in depends_on=, and never change its values",
            name=declaration,
        )


def _helpers_of(call: Call) -> list[Any]:
    return [helper for code in call.reaches for helper in code.definitions.memoized_helpers]


def _lazy_loads_of(call: Call) -> Iterator[tuple[Any, Iterable[FunctionType]]]:
    """Yield what a call's code and arguments have loaded on first use, with the loaders."""
    for code in (*call.reaches, *call.reaches_after):
        for load in code.writes.loads:
            yield load, load.loaders

    functions = [function for code in call.reaches for function in code.definitions.functions]
    for attribute in call.loads:
        yield attribute, [each for each in functions if may_load_attribute(each, attribute.name)]
