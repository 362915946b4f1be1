"""Hashes the statements that give a global its value, to tell an edit from a choice at run time.

If ``RATE`` has another value than in an earlier run, but its statements are the same, then the
value has come from a command line, the environment, a file or a caller.
"""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.util import resolve_name
from typing import Any, NamedTuple

from .digests import digest_of
from .libraries import is_library, library_version, read_or_empty
from .origins import file_of, globals_in, is_user_code

_Namespace = Mapping[str, Any]
_NO_GLOBALS: _Namespace = {}


class _Definition(NamedTuple):
    """The hash of the statements that set one global, and the globals that they use."""

    digest: bytes
    uses: list[tuple[_Namespace, str]]


class Assignments:
    """Reads each of the user's modules, and each of their globals, at most once."""

    def __init__(self) -> None:
        self._statements_by_file: dict[str, dict[str, list[ast.stmt]]] = {}
        self._definitions: dict[tuple[str | None, str], _Definition] = {}

    def hash_origin(self, namespace: _Namespace, name: str) -> bytes:
        """Hash the top-level statements behind a global, and those behind the names in them."""
        digests: dict[tuple[str | None, str], bytes] = {}
        unread = [(namespace, name)]
        while unread:
            namespace, name = unread.pop()
            place = (file_of(namespace), name)
            if place in digests:
                continue
            if place not in self._definitions:
                self._definitions[place] = self._read_definition(namespace, name)
            digests[place] = self._definitions[place].digest
            unread += self._definitions[place].uses
        return digest_of(sorted(set(digests.values())))

    def _read_definition(self, namespace: _Namespace, name: str) -> _Definition:
        texts = set[str]()
        uses: list[tuple[_Namespace, str]] = []
        for statement in self._statements_of(namespace).get(name, ()):
            if isinstance(statement, ast.Import | ast.ImportFrom):
                module, imported_name = _source_of_import(statement, name, namespace)
                package = module.partition(".")[0]
                texts.add(f"{module} {imported_name}")
                if package in sys.modules and is_library(package):
                    texts.add(library_version(package).installed)
                elif imported_name is not None:
                    uses.append((_user_globals(sys.modules.get(module)), imported_name))
                continue

            texts.add(ast.dump(statement))
            for node in ast.walk(statement):
                match node:
                    case ast.Name(id=used):
                        uses.append((namespace, used))
                    case ast.Attribute(value=ast.Name(id=owner), attr=attribute):
                        uses.append((_user_globals(namespace.get(owner)), attribute))

        # Most names are those of local variables, which no top-level statement sets.
        uses = [(owner, used) for owner, used in uses if used in self._statements_of(owner)]
        return _Definition(digest_of(sorted(texts)), uses)

    def _statements_of(self, namespace: _Namespace) -> dict[str, list[ast.stmt]]:
        """Return a module's top-level statements by the names that they bind or change."""
        file = file_of(namespace) or ""
        if file not in self._statements_by_file:
            statements = self._statements_by_file[file] = defaultdict(list)
            with suppress(SyntaxError, ValueError, RecursionError):
                for statement in _statements_run_on_import(ast.parse(read_or_empty(file)).body):
                    for name in _names_set_by(statement):
                        statements[name].append(statement)
        return self._statements_by_file[file]


def _user_globals(value: Any) -> _Namespace:
    """Return the globals of a module of the user's; empty for anything else."""
    namespace = globals_in(value)
    return namespace if namespace and is_user_code(value) else _NO_GLOBALS


def _statements_run_on_import(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements in a module's body and in its blocks, except under ``__main__``."""
    for statement in body:
        match statement:
            case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
                continue
            case ast.If() | ast.With() | ast.For() | ast.While() | ast.Try():
                for block in ("body", "orelse", "finalbody"):
                    yield from _statements_run_on_import(getattr(statement, block, []))
            case _:
                yield statement


def _names_set_by(statement: ast.stmt) -> Iterator[str]:
    """Yield the globals that a statement binds, or changes as ``RATES.update(...)`` does."""
    match statement:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            yield name
        case ast.Import(names=aliases) | ast.ImportFrom(names=aliases):
            yield from (alias.asname or alias.name.partition(".")[0] for alias in aliases)
        case ast.Assign(targets=targets):
            yield from (name for target in targets for name in _names_in(target))
        case ast.AnnAssign(target=target) | ast.AugAssign(target=target):
            yield from _names_in(target)
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=owner))):
            yield from _names_in(owner)


def _names_in(expression: ast.expr) -> list[str]:
    return [node.id for node in ast.walk(expression) if isinstance(node, ast.Name)]


def _source_of_import(
    statement: ast.Import | ast.ImportFrom, name: str, namespace: _Namespace
) -> tuple[str, str | None]:
    """Return the module from which a statement imports a name, and its name there, if any."""
    alias = next(
        alias for alias in statement.names if name == (alias.asname or alias.name.partition(".")[0])
    )
    if isinstance(statement, ast.Import):
        return alias.name, None

    relative_name = "." * statement.level + (statement.module or "")
    try:
        return resolve_name(relative_name, namespace.get("__package__")), alias.name
    except ImportError:
        return relative_name, alias.name
