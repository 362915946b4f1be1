"""Finds the globals and the code that a function names only in strings, for a library to look up.

Examples are the table in "select * from sales" and the class in "models.Net". A name that is found
here by mistake can only make the function recompute too often.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import cache, lru_cache
from itertools import pairwise
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, get_args

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.bytecode import Import, analyze
from tiercluster.memoize.code.instructions import MAX_CODES, instructions_of
from tiercluster.memoize.code.lazy_imports import pending_import_of, read_global
from tiercluster.memoize.code.libraries import locations_of
from tiercluster.memoize.code.origins import globals_in, is_user_code, is_user_package, module_name
from tiercluster.memoize.code.variable_uses import Use
from tiercluster.memoize.hashing.states import is_proxy, peek_attribute
from tiercluster.platforms.paths import os_path

from .variables import closure_of

# The modules whose functions are the methods of a global random generator.
RANDOM_MODULES: Final = ("random", "numpy.random", "torch")

_NO_MODULE = "None"  # stands in for the module in the full name of a bound method

_DOTTED_NAME = lazy_pattern(r"(?<![\w.])[^\W\d]\w*(?:\.\w+)*")
_IMPORT_PATH = lazy_pattern(r"[^\W\d]\w*(?:[.:][^\W\d]\w*)+")
_FORMULA = lazy_pattern(r"[\w.()+*:, ]*[\w)] *~ *[\w(].*|~ +\w.*")
_TWO_WORDS = lazy_pattern(r"\b(?!(?:and|or|not|in)\b)\w+ +(?!(?:and|or|not|in)\b)\w")
_LITERAL_TYPE = lazy_pattern(r"\bLiteral\[[^\]]*\]")

_SQL_QUERY = lazy_pattern(r"(?is)\s*(?:select|from|with)\s.*")
_SQL_TABLE = r'"?\w+"?(?:\s+(?:as\s+)?\w+)?'  # with its alias
_SQL_TABLE_LIST = lazy_pattern(
    rf'(?i)\b(?:from|join|pivot|summarize)\s+((?:{_SQL_TABLE}\s*,\s*)*"?\w+)'
)
_SQL_FIRST_TABLE = lazy_pattern(r"(?i)\b(?:from|join)\s+([^\W\d]\w*)\b(?![.(])")
# Strings, comments, and the expressions in which "from" does not introduce a table.
_SQL_WITHOUT_TABLES = lazy_pattern(
    r"(?i)'[^']*'|--.*|\bdistinct\s+from\b|\b(?:extract|trim|substring)\s*\([^()]*"
)
_SQL_CREATED_TABLE = lazy_pattern(
    r"(?i)\b(\w+)(?:\s*\([\w\s,]*\))?\s+as\b|\b(?:table|view|exists)\s+(\w+)"
)
_DUCKDB_DEFAULT_CONNECTION = ("duckdb.sql", "duckdb.execute", "duckdb.query")


# --- queries and formulas -----------------------------------------------------------------------


class _Language(Enum):
    """A kind of string whose names a library looks up among its caller's variables."""

    FILTER = auto()  # "age > @LIMIT"
    EXPRESSION = auto()  # "A * 2"
    SQL = auto()  # "select * from sales, shops"
    FORMULA = auto()  # "y ~ scaled(x)"


# The identifiers that show that code uses a language. Formulas are recognized by their form alone.
_IDENTIFIERS_OF_LANGUAGE = {
    _Language.FILTER: ("query", "eval"),
    _Language.EXPRESSION: ("pandas.eval", "numexpr.evaluate"),
    _Language.SQL: ("sql", "duckdb", "SQLContext"),
}


def may_run_queries(identifiers: Collection[str]) -> bool:
    """Return whether code with these identifiers may evaluate SQL or pandas expressions."""
    return bool(_languages_indicated_by(identifiers))


def globals_named_in(texts: Iterable[str], identifiers: Collection[str]) -> list[Use]:
    """Return the globals that strings may name, given the identifiers in the surrounding code."""
    languages = [*_languages_indicated_by(identifiers), _Language.FORMULA]
    names = {name for text in texts for language in languages for name in _names_in(text, language)}
    return _as_global_uses(names)


def _languages_indicated_by(identifiers: Collection[str]) -> list[_Language]:
    return [
        language
        for language, indicators in _IDENTIFIERS_OF_LANGUAGE.items()
        if any(indicator in identifiers for indicator in indicators)
    ]


def _names_in(text: str, language: _Language) -> list[str]:
    """Return the variables that a string refers to, if it is written in the given language."""
    match language:
        case _Language.FILTER:
            return _names_in_filter(text)
        case _Language.EXPRESSION:
            return _names_in_expression(text)
        case _Language.SQL:
            return _tables_in_sql(text)
        case _Language.FORMULA:
            return _names_in_formula(text)


def _names_in_filter(text: str) -> list[str]:
    """Return the variables in a pandas filter, such as ``LIMIT`` in "age > @LIMIT"."""
    return re.findall(r"@(\w+)", text)


def _names_in_expression(text: str) -> list[str]:
    """Return the variables in a string, if it looks like an expression such as "A * 2"."""
    is_word_or_prose = text.isidentifier() or _TWO_WORDS().search(text)
    return [] if is_word_or_prose else _DOTTED_NAME().findall(text)


def _tables_in_sql(text: str) -> list[str]:
    """Return the tables in a query such as "select * from sales s, shops"."""
    table_lists = _SQL_TABLE_LIST().findall(text)  # such as "sales s, shops"
    tables = [table for table_list in table_lists for table in table_list.split(",")]
    return [table.split()[0].strip('"') for table in tables]  # without alias and quotes


def _names_in_formula(text: str) -> list[str]:
    """Return the variables in a string, if it is a formula such as "y ~ scaled(x)"."""
    is_formula = "~" in text and _FORMULA().fullmatch(text)
    return _DOTTED_NAME().findall(text) if is_formula else []


def _as_global_uses(dotted_names: Iterable[str]) -> list[Use]:
    uses = []
    for dotted_name in sorted(dotted_names):
        name, *attributes = dotted_name.split(".")
        uses.append(Use(name, is_global=True, attribute_path=tuple(attributes)))
    return uses


def duckdb_tables_read_by(texts: Collection[str], identifiers: Collection[str]) -> set[str]:
    """Return the tables that some code's SQL queries read from DuckDB's own storage.

    We cannot hash such a table. A table that the same code creates or registers is left out,
    because the code then supplies its contents.

    Args:
        texts: The strings in the code.
        identifiers: The names that the code uses, such as "duckdb.sql".
    """
    if not any(function in identifiers for function in _DUCKDB_DEFAULT_CONNECTION):
        return set()

    tables_read = {table for text in texts for table in _tables_read_in(text)}

    # The pattern has one group for "with sales as ...", and one for "create table sales".
    matches = [groups for text in texts for groups in _SQL_CREATED_TABLE().findall(text)]
    tables_created = {table for groups in matches for table in groups}

    possibly_registered = set(texts)  # any string may be the name in ``register("sales", frame)``
    return tables_read - tables_created - possibly_registered


def _tables_read_in(text: str) -> list[str]:
    """Return the table after each "from" or "join", if a string is an SQL query."""
    if not _SQL_QUERY().fullmatch(text):
        return []
    # Blank out strings, comments and other places where "from" does not name a table.
    query = _SQL_WITHOUT_TABLES().sub("()", text)
    return _SQL_FIRST_TABLE().findall(query)


# --- the libraries that a function uses ---------------------------------------------------------


def library_identifiers(function: FunctionType) -> set[str]:
    """Return the libraries and members that a function uses, such as "pandas" and "pandas.eval"."""
    identifiers = set[str]()
    for use, full_name in library_uses(function):
        library = full_name.partition(".")[0].lstrip("_")  # DuckDB's functions are in `_duckdb`
        member = use.attribute_path[0] if use.attribute_path else full_name.rpartition(".")[2]
        identifiers.update([library, f"{library}.{member}"])
    return identifiers


def library_uses(function: FunctionType) -> Iterator[tuple[Use, str]]:
    """Yield each place where a function uses a library, with the full name of what it uses.

    After ``import numpy as np``, the use ``np.random.rand()`` gets the name "numpy". After
    ``from random import choice``, the use ``choice(items)`` gets "random.choice".
    """
    analysis = analyze(function.__code__)

    # Find what each closure variable and each imported local refers to.
    library_names_by_local = {
        name: _library_name_of(value) for name, value in closure_of(function).items()
    }
    for statement in analysis.imports:
        # ``import a.b`` assigns the package ``a``.
        module = statement.module if statement.is_from else statement.module.partition(".")[0]
        library_names_by_local[statement.variable] = ".".join([module, *statement.attribute_path])

    for use in analysis.uses:
        if use.is_global:
            full_name = _library_name_of_global(function.__globals__, use.name)
        else:
            full_name = library_names_by_local.get(use.name)

        if full_name:
            yield use, full_name


def _library_name_of_global(namespace: dict[str, Any], name: str) -> str | None:
    """Return the full name of the library's module or callable that a global refers to, if any."""
    full_name = _library_name_of(read_global(namespace, name))
    lazy_import = pending_import_of(namespace, name)
    if lazy_import:  # the global has no value yet, so take the name from its import
        return lazy_import.target
    return full_name


def _library_name_of(value: Any) -> str | None:
    """Return the full name of a library's module or callable, such as "numpy" or "random.choice".

    Return None for the user's own code, and for data.
    """
    if type(value) in (ModuleType, FunctionType) and is_user_code(value):
        return None

    module_globals = globals_in(value)  # empty unless the value is a module
    if module_globals:
        return module_name(module_globals)

    if not callable(value) or is_proxy(type(value)):
        return None

    name = str(peek_attribute(value, "__name__"))

    # `random.choice` is really a method of a hidden generator.
    for module in RANDOM_MODULES:
        if globals_in(sys.modules.get(module)).get(name) is value:
            return f"{module}.{name}"

    if type(value) is MethodType:
        # A method such as ``my_generator.choice`` must not be mistaken for `random.choice`.
        return f"{_NO_MODULE}.{name}"
    return f"{peek_attribute(value, '__module__')}.{name}"


# --- quoted annotations -------------------------------------------------------------------------


def globals_in_quoted_hints(hints: Iterable[Any]) -> list[Use]:
    """Return the globals that the quoted parts of annotations name, as in ``list["Order"]``."""
    names = set[str]()
    for hint in hints:
        for text in _quoted_parts_of(hint):
            without_literals = _LITERAL_TYPE().sub("", text)
            names.update(_DOTTED_NAME().findall(without_literals))
    return _as_global_uses(names)


def globals_evaluated_in(hints: Iterable[Any]) -> list[Use]:
    """Return the globals that evaluating the quoted parts of annotations would read.

    Unlike `globals_in_quoted_hints`, this finds the ``SIZE`` in ``"Literal[SIZE]"``, and ignores
    keywords and the words in strings that are values.
    """
    texts = (text for hint in hints for text in _quoted_parts_of(hint))
    return _as_global_uses({name for text in texts for name in _dotted_names_in_text(text)})


def _dotted_names_in_text(annotation: str) -> Iterator[str]:
    """Yield the variables that a quoted annotation such as "list[models.Order]" reads."""
    try:
        # Parse it as an item of a tuple, since an annotation such as ``*Shape`` is invalid alone.
        tree = ast.parse(f"({annotation},)", mode="eval")
    except SyntaxError, ValueError:  # An annotation may be any text.
        return
    yield from _dotted_names_in(tree, strings_are_types=True)


def _dotted_names_in(node: ast.AST, *, strings_are_types: bool) -> Iterator[str]:
    """Yield the variables that a part of an annotation reads, such as "models.Order".

    A string inside an annotation has one of two meanings. In ``list["Order"]`` it is a quoted type,
    which we search too. In ``Literal["Order"]`` it is only a value. ``strings_are_types`` says
    which meaning applies where ``node`` stands.
    """
    expression = _strip_attributes(node)
    match expression:
        case ast.Name():  # ``Order`` or ``models.Order``
            yield ast.unparse(node)

        case ast.Constant(value=str(quoted_type)) if strings_are_types:
            yield from _dotted_names_in_text(quoted_type)

        case ast.Subscript(generic, ast.Tuple([first, *_])) if _is_named(generic, "Annotated"):
            # In ``Annotated["Order", "a note"]``, only the first argument is a type.
            yield from _dotted_names_in(first, strings_are_types=strings_are_types)
            yield from _dotted_names_in(expression.slice, strings_are_types=False)

        case ast.Subscript(generic) if _is_named(generic, "Literal"):
            yield from _dotted_names_in(expression.slice, strings_are_types=False)

        case ast.Call():  # in ``Field(title="Order")``, the string is a value
            yield from _dotted_names_in_children(expression, strings_are_types=False)

        case _:  # such as ``list[Order]`` or ``Order | None``
            yield from _dotted_names_in_children(expression, strings_are_types=strings_are_types)


def _dotted_names_in_children(node: ast.AST, *, strings_are_types: bool) -> Iterator[str]:
    for child in ast.iter_child_nodes(node):
        yield from _dotted_names_in(child, strings_are_types=strings_are_types)


def _strip_attributes(node: ast.AST) -> ast.AST:
    """Return the ``a`` of ``a.b.c``, or the node itself if it does not read an attribute."""
    while isinstance(node, ast.Attribute):
        node = node.value
    return node


def _is_named(node: ast.expr, name: str) -> bool:
    """Return whether a node is ``name``, with or without a module, as in ``typing.Literal``."""
    return ast.unparse(node).rpartition(".")[2] == name


@lru_cache(MAX_CODES)
def strings_in_nested_annotations(code: CodeType) -> frozenset[str]:
    """Return the strings in the annotations of the functions and classes that code defines.

    Besides quoted types, they include the names of parameters and the values of a `Literal`.
    """
    strings = set[str]()
    for constant in code.co_consts:
        if type(constant) is CodeType:  # an inner function or class
            strings |= strings_in_nested_annotations(constant)
            strings.update(_strings_in_own_annotations(constant))
    return frozenset(strings)


def _strings_in_own_annotations(code: CodeType) -> Iterable[str]:
    """Return the strings in the annotations that this very code evaluates or stores."""
    if code.co_name == "__annotate__":  # Python compiles annotations into such a function
        return analyze(code).strings
    if "__annotations__" in code.co_names:
        return _annotations_stored_by(code)
    return ()


def _annotations_stored_by(class_body: CodeType) -> Iterator[str]:
    """Yield the text of each annotation in a class under ``from __future__ import annotations``.

    There, ``item: Order`` compiles to ``__annotations__["item"] = "Order"``. The code loads the
    text right before it loads ``__annotations__``.
    """
    for previous, current in pairwise(instructions_of(class_body)):
        if current.matches("LOAD_NAME", "__annotations__") and type(previous.argument) is str:
            yield previous.argument


def _quoted_parts_of(hint: Any) -> Iterator[str]:
    """Yield the quoted types in an annotation, such as the "Order" in ``list["Order"]``."""
    class_name = type(hint).__name__
    if type(hint) is str:
        yield hint
    elif class_name == "ForwardRef":  # `typing` wraps the string in ``Optional["Order"]`` in this
        yield hint.__forward_arg__
    elif class_name == "_AnnotatedAlias":  # ``Annotated["Order", "a note"]``
        annotated_type = get_args(hint)[0]  # the other arguments are metadata
        yield from _quoted_parts_of(annotated_type)
    elif class_name == "_LiteralGenericAlias":
        return  # the strings in ``Literal["a", "b"]`` are values, and not types
    else:
        for argument in get_args(hint):
            yield from _quoted_parts_of(argument)


# --- import paths -------------------------------------------------------------------------------


def imports_named_in(texts: Iterable[str]) -> Iterator[Import]:
    """Yield an import for each string that names a user's definition, like "jobs.daily:run".

    This searches source files, so that the result does not depend on what has been imported.
    """
    is_in_user_package = cache(is_user_package)  # look for each package only once
    import_paths = [text for text in texts if _IMPORT_PATH().fullmatch(text)]

    for import_path in sorted(import_paths):
        parts = re.split("[.:]", import_path)
        with suppress(ImportError, ValueError, OSError):
            statement = _find_definition(parts) if is_in_user_package(parts[0]) else None
            if statement:
                yield statement


def _find_definition(parts: Sequence[str]) -> Import | None:
    """Return the import that a split name such as ["jobs", "daily", "run"] stands for, if any."""
    for location in locations_of(parts[0]):
        file, module_length = _find_innermost_module(location, parts)
        name = parts[module_length]

        # Look for a line at the top level that defines, imports or assigns the name.
        definition = rf"(?m)^(?:(?:async )?def |class |from .* import .*\b)?{name}\b"
        if re.search(definition.encode(), file.read_bytes()):
            module = ".".join(parts[:module_length])
            return Import(module, level=0, is_from=True, attribute_path=(name,), variable=name)
    return None


def _find_innermost_module(location: str, parts: Sequence[str]) -> tuple[Path, int]:
    """Find the source file of the module in a dotted name such as "jobs.daily.run".

    Args:
        location: The directory or file of the top-level package, here that of "jobs".
        parts: The name, split at its dots. The last part is never taken for a module.

    Returns:
        The file, here "jobs/daily.py", and the number of parts in that module's name, here 2.
    """
    path = location
    module_length = 1
    for part in parts[1:-1]:
        submodule_path = _find_submodule(path, part)
        if submodule_path is None:
            break
        path = submodule_path
        module_length += 1

    file = Path(path, "__init__.py") if os_path.isdir(path) else Path(path)
    return file, module_length


def _find_submodule(package_path: str, name: str) -> str | None:
    """Return the directory or source file of a package's submodule, or None if it has none."""
    if not os_path.isdir(package_path):
        return None  # it is a plain module

    path = os_path.join(package_path, name)
    if os_path.isdir(path):
        return path
    return f"{path}.py" if os_path.exists(f"{path}.py") else None
