"""Repeats an old revision's call without its arguments, and says what that cannot show."""

from __future__ import annotations

import ast
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.revisions import (
    PassedCode,
    Revision,
)
from tiercluster.memoize.code.definitions import (
    WHOLE_FILE,
    hash_definitions,
    parse_statements,
)
from tiercluster.memoize.code.origins import globals_in, module_name
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.errors import listed
from tiercluster.memoize.keys.revision_keys import RevisionKeys
from tiercluster.memoize.reach.imports import load
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.reach.variables import MISSING
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.classes import SCRIPT

from .bases import Old
from .sources import LoadedSource


def repeat_call(keys: RevisionKeys, revision: Revision, values: Mapping[str, bytes]) -> Call:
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
        call = keys.call_without_arguments(passed_code, item_code, modules, values)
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


def is_global_unedited(dotted_name: str, old: Old, loaded: LoadedSource) -> bool:
    """Return whether the statements of a global are the same in both sources."""
    name = dotted_name.rpartition(".")[2]
    before, after = (
        [hash_definitions({name: each[name]}) for each in source.values() if name in each]
        for source in (old.source, loaded.source)
    )
    return bool(before) and sorted(before) == sorted(after)


def has_selected_code(revision: Revision) -> bool:
    """Return whether the calls have selected code in a variable, as in ``STEPS[name]``."""
    selected = tuple(str(Symbol(SymbolKind.CODE, each)) for each in revision.code.selections)
    return any(label.startswith(selected) for label, _ in revision.code.inputs)


def find_doubts(
    scheme: DefaultKeys, loaded: LoadedSource, old: Old, present: Revision
) -> list[str]:
    """Name the inputs that are hashed only for the arguments of a real call."""
    doubts = []
    depends_on = scheme.settings.tracking.depends_on
    if depends_on is not None and depends_on.arguments:
        doubts.append("its depends_on= takes arguments, so only a call can tell what has changed")

    if loaded.set_under_main and present.files_digest != old.revision.files_digest:
        doubts.append(describe_assignment(loaded.set_under_main))

    for table, is_literal in loaded.tables.items():
        if not (is_literal and _are_constants_unedited(old, loaded)):
            doubts.append(f"only a call can tell whether the items of {table} have changed")
    return doubts


def describe_assignment(names: Sequence[str]) -> str:
    return f"the program sets {listed(names)} when it runs, which an import does not show"


def _are_constants_unedited(old: Old, loaded: LoadedSource) -> bool:
    """Return whether all definitions other than defs and classes are the same in both sources."""
    before, after = (
        {
            ast.dump(statement)
            for definitions in source.values()
            for name, texts in definitions.items()
            for statement in parse_statements(texts)
            if name != WHOLE_FILE and isinstance(statement, ast.Assign | ast.AnnAssign)
        }
        for source in (old.source, loaded.source)
    )
    return before <= after
