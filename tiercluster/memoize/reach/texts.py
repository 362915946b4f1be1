"""The globals and the code that a function names only in strings, for a library to look up.

A name that is found here by mistake can only make the function recompute too often.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import FunctionType, MethodType, ModuleType
from typing import Any, get_args

from tiercluster.memoize.code.bytecode import Import, Use, analyze
from tiercluster.memoize.code.libraries import locations_of
from tiercluster.memoize.code.origins import globals_in, is_user_code, is_user_package, module_name
from tiercluster.memoize.hashing.states import is_proxy, peek_attribute
from tiercluster.platforms.paths import os_path

from .variables import closure_of

# The modules whose functions are the methods of a global random generator.
GENERATORS = ("random", "numpy.random", "torch")
_NAME = re.compile(r"(?<![\w.])[^\W\d]\w*(?:\.\w+)*")
_TABLE = r'"?\w+"?(?:\s+(?:as\s+)?\w+)?'  # with its alias
_TABLES = re.compile(rf'(?i)\b(?:from|join|pivot|summarize)\s+((?:{_TABLE}\s*,\s*)*"?\w+)')
_FIRST_TABLE = re.compile(r"(?i)\b(?:from|join)\s+([^\W\d]\w*)\b(?![.(])")
_NO_TABLE = re.compile(
    r"(?i)'[^']*'|--.*|\bdistinct\s+from\b|\b(?:extract|trim|substring)\s*\([^()]*"
)
_MADE_TABLE = re.compile(r"(?i)\b(\w+)(?:\s*\([\w\s,]*\))?\s+as\b|\b(?:table|view|exists)\s+(\w+)")
_FORMULA = re.compile(r"[\w.()+*:, ]*[\w)] *~ *[\w(].*|~ +\w.*")
_PROSE = re.compile(r"\b(?!(?:and|or|not|in)\b)\w+ +(?!(?:and|or|not|in)\b)\w")
_QUERY = re.compile(r"(?is)\s*(?:select|from|with)\s.*")
_DOTTED = re.compile(r"[^\W\d]\w*(?:[.:][^\W\d]\w*)+")
_ON_DEFAULT_CONNECTION = ("duckdb.sql", "duckdb.execute", "duckdb.query")
_LITERAL = re.compile(r"\bLiteral\[[^\]]*\]")


class Language(Enum):
    """A kind of string whose names a library looks up in its caller's frame, such as SQL.

    Each value lists the identifiers that show that code uses the language.
    """

    FILTER = ("query", "eval")  # "age > @LIMIT"
    EXPRESSION = ("pandas.eval", "numexpr.evaluate")  # "A * 2"
    QUERY = ("sql", "duckdb", "SQLContext")  # "select * from sales, shops"
    FORMULA = None  # "y ~ scaled(x)"; Python 3.11.2 would turn () into object()

    def is_spoken(self, words: Collection[str]) -> bool:
        """Return whether code with these identifiers may use this language."""
        return not self.value or any(word in words for word in self.value)

    def names_in(self, text: str) -> list[str]:
        match self:
            case Language.FILTER:
                return re.findall(r"@(\w+)", text)
            case Language.EXPRESSION:
                return [] if text.isidentifier() or _PROSE.search(text) else _NAME.findall(text)
            case Language.QUERY:
                tables = (table for found in _TABLES.findall(text) for table in found.split(","))
                return [table.split()[0].strip('"') for table in tables]
            case Language.FORMULA:
                return _NAME.findall(text) if "~" in text and _FORMULA.fullmatch(text) else []


def library_words(function: FunctionType) -> set[str]:
    """Return the libraries and members that a function uses, such as "pandas" and "pandas.eval"."""
    words = set[str]()
    for use, name in library_uses(function):
        library = name.partition(".")[0].lstrip("_")
        words.update((library, f"{library}.{use.path[0] if use.path else name.rpartition('.')[2]}"))
    return words


def library_uses(function: FunctionType) -> Iterator[tuple[Use, str]]:
    """Yield each use of a library's module or callable, with the full name of that."""
    code = analyze(function.__code__)
    local = {name: _name_of(value) for name, value in closure_of(function).items()}
    for statement in code.imports:
        module = statement.module if statement.is_from else statement.module.partition(".")[0]
        local[statement.variable] = ".".join((module, *statement.path))
    for use in code.uses:
        name = (
            _name_of(function.__globals__.get(use.name)) if use.is_global else local.get(use.name)
        )
        if name:
            yield use, name


def _name_of(value: Any) -> str:
    if type(value) in (ModuleType, FunctionType) and is_user_code(value):
        return ""
    if known := globals_in(value):
        return module_name(known)
    if not callable(value) or is_proxy(type(value)):
        return ""
    name = str(peek_attribute(value, "__name__"))
    homes = (home for home in GENERATORS if globals_in(sys.modules.get(home)).get(name) is value)
    module = None if type(value) is MethodType else peek_attribute(value, "__module__")
    return f"{next(homes, module)}.{name}"


def uses_in(texts: Iterable[str], words: Collection[str]) -> list[Use]:
    """Return the globals that strings may name, given the identifiers in the surrounding code."""
    spoken = [language for language in Language if language.is_spoken(words)]
    names = {name for text in texts for language in spoken for name in language.names_in(text)}
    return _uses(names)


def _uses(names: Iterable[str]) -> list[Use]:
    paths = (name.split(".") for name in sorted(names))
    return [Use(path[0], is_global=True, path=tuple(path[1:])) for path in paths]


def stored_tables(texts: Collection[str], words: Collection[str]) -> set[str]:
    """Return the tables that queries read from DuckDB's default connection.

    Tables that one of the strings creates, or is the name of, are left out.
    """
    if not any(word in words for word in _ON_DEFAULT_CONNECTION):
        return set()
    queries = (_NO_TABLE.sub("()", text) for text in filter(_QUERY.fullmatch, texts))
    read = {name for text in queries for name in _FIRST_TABLE.findall(text)}
    made = {name for text in texts for names in _MADE_TABLE.findall(text) for name in names}
    return read.difference(made, texts)


def uses_in_hints(hints: Iterable[Any]) -> list[Use]:
    """Return the globals that the quoted parts of some annotations name."""
    texts = (_LITERAL.sub("", text) for hint in hints for text in _quoted_in(hint))
    return _uses({name for text in texts for name in _NAME.findall(text)})


def _quoted_in(hint: Any) -> Iterator[str]:
    if type(hint) is str:
        yield hint
    elif type(hint).__name__ == "ForwardRef":
        yield hint.__forward_arg__
    elif type(hint).__name__ != "_LiteralGenericAlias":
        arguments = get_args(hint)
        is_annotated = type(hint).__name__ == "_AnnotatedAlias"
        types = arguments[:1] if is_annotated else arguments
        for argument in types:
            yield from _quoted_in(argument)


def imports_in(texts: Iterable[str]) -> Iterator[Import]:
    """Yield the user's definitions that strings such as "models.Net" or "jobs.daily:run" name.

    This searches source files, so that the result does not depend on what has been imported.
    """
    is_own: dict[str, bool] = {}
    for text in sorted(filter(_DOTTED.fullmatch, texts)):
        parts = re.split("[.:]", text)
        with suppress(ImportError, ValueError, OSError):
            if parts[0] not in is_own:
                is_own[parts[0]] = is_user_package(parts[0])
            if is_own[parts[0]] and (found := _definition_at(parts)):
                yield found


def _definition_at(parts: list[str]) -> Import | None:
    for path in locations_of(parts[0]):
        at = 1
        while os_path.isdir(path) and at < len(parts) - 1:
            inner = os_path.join(path, parts[at])
            if not (os_path.isdir(inner) or os_path.exists(inner := f"{inner}.py")):
                break
            path = inner
            at += 1
        file = Path(path, "__init__.py") if os_path.isdir(path) else Path(path)
        name = parts[at]
        defined = rf"(?m)^(?:(?:async )?def |class |from .* import .*\b)?{name}\b".encode()
        if re.search(defined, file.read_bytes()):
            return Import(".".join(parts[:at]), level=0, is_from=True, path=(name,), variable=name)
    return None
