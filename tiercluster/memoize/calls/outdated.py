"""Judges which stored results a function would compute again, without any call of it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.entries import code_version_in
from tiercluster.memoize.catalog.losses import Loss
from tiercluster.memoize.catalog.revisions import Change, PassedCode, Revision
from tiercluster.memoize.catalog.versions import PYTHON
from tiercluster.memoize.code.assignments import Assignments
from tiercluster.memoize.code.origins import globals_in, module_name
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.errors import NoKey, listed
from tiercluster.memoize.reach.imports import load
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.reach.variables import MISSING
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.operations.steps import Procedure
from tiercluster.procedures import scans
from tiercluster.values.classes import SCRIPT

from .history import FunctionHistory


class Outdated(NamedTuple):
    """A change that sets stored results aside.

    Attributes:
        loss: None if the results were not counted.
        is_latest: False if the results are from before yet another change.
    """

    catalog: Catalog
    change: Change
    loss: Loss | None
    is_latest: bool


class Unjudged(NamedTuple):
    """Why some of a function's results may be outdated, although no change was found."""

    catalog: Catalog
    reason: str


type Verdict = Outdated | Unjudged


def judge(history: FunctionHistory, catalog: Catalog, *, counts: bool) -> Procedure[list[Verdict]]:
    """Find the changes since each kind of call was last made, and if it ``counts``, their price.

    Raises:
        Unavailable: An outage hides some entries.
    """
    yield from catalog.api.store.check_listable()
    yield from history.read()
    revisions = [each for each in history.revisions if each.code.version.startswith(PYTHON)]
    if not revisions:
        return (yield from _judge_without_history(catalog)) if counts else []

    # An import cannot be taken back, so begin with the calls that have imported least.
    verdicts: dict[object, Verdict] = {}
    judged = set()
    assignments = Assignments()
    for revision in sorted(revisions, key=lambda each: len(each.user_modules)):
        try:
            call = _repeat_call(history, revision, values={})

            # A run may set a global that an import does not, so assume that it will do so again.
            chosen = history.keys.describe(call).find_chosen_values(
                revision, revisions, assignments
            )
            if chosen:
                call = _repeat_call(history, revision, values=chosen)
        except SerializationError as error:
            reason = error.brief if isinstance(error, NoKey) else str(error)
            verdicts[reason] = Unjudged(catalog, reason)
            continue

        if chosen and revision is revisions[0]:
            reason = (
                f"the {listed(list(chosen))} had another value when the function last ran, and is "
                "assumed to get that value again"
            )
            verdicts[reason] = Unjudged(catalog, reason)

        present = history.keys.describe(call).with_source()
        if present.code in judged:
            continue
        judged.add(present.code)

        # What arguments select is hashed only in a real call. If it is code, so is all the rest.
        is_edited = not any(each.source == present.source for each in revisions)
        if is_edited and present.code.selections:
            reason = (
                f"only a call can tell whether the {listed(present.code.selections)} has changed"
            )
            verdicts[reason] = Unjudged(catalog, reason)

        comparison = yield from history.compare(call, trusts_history=True)
        losses = (yield from history.price(call, comparison, effort=None)) if counts else None
        for index, change in enumerate(comparison.changes):
            loss = None if losses is None else losses[index]
            if _has_selected_code(change, present):
                continue
            if loss is None or loss.results:
                verdicts[change.id] = Outdated(catalog, change, loss, is_latest=index == 0)
    return list(verdicts.values())


def _has_selected_code(change: Change, present: Revision) -> bool:
    """Return whether the earlier calls selected code in a variable, as in ``STEPS[name]``."""
    labels = [label for label, _ in change.old.inputs]
    selected = [str(Symbol(SymbolKind.CODE, selection)) for selection in present.code.selections]
    return any(label.startswith(tuple(selected)) for label in labels)


def _judge_without_history(catalog: Catalog) -> Procedure[list[Verdict]]:
    """Judge a function that has never been used with this Python and this release."""
    keys = yield from scans.all_keys(catalog.api, catalog.result_prefix + "{", most=1)
    if not keys:
        return []

    version = code_version_in(keys[0]) or ""
    if version.startswith(PYTHON):
        reason = (
            "its results were stored by an earlier release of tiercluster; call it once with the "
            "code and the libraries that stored them"
        )
    else:
        reason = "its results were stored by another version of Python, which this one cannot use"
    return [Unjudged(catalog, reason)]


def _repeat_call(history: FunctionHistory, revision: Revision, values: Mapping[str, bytes]) -> Call:
    """Return a call with the present form of the code that a revision's calls have used.

    Raises:
        SerializationError: That code cannot be found or hashed.
    """
    passed_code: dict[Symbol, Any] = {}
    item_code: dict[Symbol, Any] = {}
    for passed in revision.passed_code:
        definitions = item_code if passed.is_in_item else passed_code
        definitions[Symbol.parse(passed.label)] = _find_definition(passed)

    # Any writer can forge a history, so import only the modules that the code itself names.
    tried = set[str]()
    while True:
        modules = frozenset(revision.argument_modules)
        call = history.keys.call_without_arguments(passed_code, item_code, modules, values)
        to_import = call.modules_to_import.intersection(revision.user_modules) - tried
        if not to_import:
            return call

        tried |= to_import
        for module in sorted(to_import):
            with suppress(Exception):  # the function will get the same error when it runs
                load(module)


def _find_definition(passed: PassedCode) -> Any:
    """Return the class, function or module that now has the name of one in some arguments."""
    module = sys.modules.get(passed.module)
    if module is None and module_name(globals_in(sys.modules[SCRIPT])) == passed.module:
        module = sys.modules[SCRIPT]

    definition = module
    if module is not None and passed.qualname:
        definition = static_attribute(module, passed.qualname.split("."))
    if definition is None or definition is MISSING:
        raise SerializationError(
            f"its arguments have held the {passed.label}, which the imported modules do not define"
        )
    return definition
