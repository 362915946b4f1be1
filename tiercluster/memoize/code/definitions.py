"""Splits source code into *definitions*: the top-level statements that bind one name.

Definitions are hashed by their syntax trees, so comments and formatting make no difference.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from importlib.util import decode_source
from types import CodeType
from typing import Final, NamedTuple

from .bytecode import analyze
from .digests import digest_of

MAX_PARSED_FILES: Final = 64  # that a process keeps in memory

# These take the place of a name.
WHOLE_FILE: Final = "<file>"  # for code of which a key covers the file, and not single definitions
LAMBDAS: Final = "<lambda>"  # the statements that contain a lambda, except for defs and classes
STAR_IMPORTS: Final = "*"

type Definitions = Mapping[str, Sequence[str]]  # the text of each name's statements
type Source = Mapping[str, Definitions]  # by path
type FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef

FUNCTION_NODES: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
DEFINING_NODES: Final = (*FUNCTION_NODES, ast.ClassDef)
_LOG_METHODS = frozenset(("debug", "info", "warning", "error", "exception", "critical", "print"))
_UNPARSABLE = (SyntaxError, ValueError, RecursionError)


class _Cell:
    """The text of a file, or of one cell of a notebook."""

    def __init__(self, text: str) -> None:
        self.lines = text.split("\n")
        self.tree = ast.Module([], [])
        with suppress(*_UNPARSABLE):
            self.tree = ast.parse(text)

    @cached_property
    def codes(self) -> list[CodeType]:
        return _compile(self.tree)


class _Statement(NamedTuple):
    node: ast.stmt
    cell: _Cell

    @property
    def text(self) -> str:
        node = self.node
        if isinstance(node, DEFINING_NODES):
            first_line = min(each.lineno for each in (node, *node.decorator_list))
            return "\n".join(self.cell.lines[first_line - 1 : node.end_lineno])

        # An import has been reduced to one name. Other statements may share their lines.
        if isinstance(node, ast.Import | ast.ImportFrom):
            return ast.unparse(node)
        lines = [line.encode() for line in self.cell.lines[node.lineno - 1 : node.end_lineno]]
        lines[-1] = lines[-1][: node.end_col_offset]
        lines[0] = lines[0][node.col_offset :]
        return b"\n".join(lines).decode()


class Namesakes(NamedTuple):
    """How many functions in a text have some name, and which of them is loaded."""

    total: int
    position: int


class SourceText:
    """The text of a file, or the cells that a notebook has run. It is parsed when first needed."""

    def __init__(self, *cells: str, is_notebook: bool = False) -> None:
        self._cells = cells
        self._is_notebook = is_notebook

    @cached_property
    def _statements(self) -> dict[str, list[_Statement]]:
        statements: dict[str, list[_Statement]] = {}
        for cell in map(_Cell, self._cells):
            in_cell = defaultdict[str, list[_Statement]](list)
            for node in _top_level_statements(cell.tree.body):
                for name, binding in bindings_in(node):
                    in_cell[name].append(_Statement(binding, cell))
            statements |= in_cell  # A later cell replaces the definitions of earlier ones.
        return statements

    def nodes(self, name: str) -> list[ast.stmt]:
        """Return the statements that bind a name."""
        return [statement.node for statement in self._statements.get(name, ())]

    def select(self, names: Iterable[str]) -> Definitions:
        """Return the definitions of these names. One that nothing binds has no statements."""
        definitions = {}
        for name in names:
            if name == WHOLE_FILE:
                definitions[name] = list(self._cells)
            else:
                definitions[name] = [each.text for each in self._statements.get(name, ())]
        return definitions

    def locate(self, code: CodeType) -> Namesakes | None:
        """Find a loaded function's code here. Return None if the text does not compile to it."""
        statements = self._statements.get(top_level_name(code.co_qualname), ())
        compilations = [statement.cell.codes for statement in statements[:1]]
        if self._is_notebook:  # IPython compiles each statement by itself
            alone = [_compile(ast.Module([each.node], [])) for each in statements]
            compilations.append([each for codes in alone for each in codes])

        # Code objects differ if their lines have moved, but the digests do not.
        for codes in compilations:
            namesakes = [each for each in codes if each.co_qualname == code.co_qualname]
            if code in namesakes:
                return Namesakes(len(namesakes), namesakes.index(code))
            for position, namesake in enumerate(namesakes):
                if analyze(namesake).digest == analyze(code).digest:
                    return Namesakes(len(namesakes), position)
        return None

    def is_bound_under_main(self, name: str) -> bool:
        """Return whether a statement under ``if __name__ == "__main__":`` binds a name."""
        for statement in self._statements.get(name, ()):
            for node in statement.cell.tree.body:
                match node:
                    case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
                        if statement.node in _top_level_statements(node.body):
                            return True
        return False


@lru_cache(MAX_PARSED_FILES)
def source_text_of(data: bytes) -> SourceText:
    """Decode the bytes of a Python file. A file that Python could not read defines nothing."""
    try:
        return SourceText(decode_source(data))
    except _UNPARSABLE:
        return SourceText("")


def hash_definitions(definitions: Definitions) -> bytes:
    parts = []
    for name, texts in sorted(definitions.items()):
        if name == WHOLE_FILE:
            parts.append([name, *texts])
        else:
            parts.append([name, *map(ast.dump, parse_statements(texts))])
    return digest_of(parts)[:8]


def parse_statements(texts: Iterable[str]) -> list[ast.stmt]:
    """Parse the texts of a definition. Those of a def or class may be indented."""
    statements: list[ast.stmt] = []
    for text in texts:
        with suppress(*_UNPARSABLE):
            block = ast.parse(f"if True:\n{text}" if text.startswith((" ", "\t")) else text)
            statements += _top_level_statements(block.body)
    return statements


def top_level_name(qualname: str) -> str:
    """Return the name of the definition that contains a class or function."""
    name = qualname.partition(".")[0]
    return name if name.isidentifier() else LAMBDAS


def find_nested(statements: Iterable[ast.stmt], qualname: str) -> ast.stmt | None:
    """Return the def or class with a name such as "Model.fit"; None unless there is exactly one."""
    found = None
    for name in qualname.replace(".<locals>", "").split("."):
        namesakes = [
            node
            for node in _top_level_statements(statements)
            if isinstance(node, DEFINING_NODES) and node.name == name
        ]
        if len(namesakes) != 1:
            return None
        found = namesakes[0]
        statements = found.body
    return found


def last_name(expression: ast.expr) -> str:
    """Return "c" for ``c``, ``a.b.c`` and ``a.c()``, and an empty string for anything else."""
    match expression:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Call(func=function):
            return last_name(function)
    return ""


def is_message(node: ast.AST) -> bool:
    """Return whether a node is a docstring, or a statement that only logs or prints."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return True
        case ast.Expr(value=ast.Call() as call):
            return last_name(call) in _LOG_METHODS
    return False


def bindings_in(node: ast.stmt) -> Iterator[tuple[str, ast.stmt]]:
    """Yield each name that a statement binds, with the part of the statement that does so."""
    targets: list[ast.expr] = []
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            yield name, node
            return
        case ast.Import(names=aliases):
            for alias in aliases:
                yield alias.asname or alias.name.partition(".")[0], ast.Import([alias])
        case ast.ImportFrom(module=module, names=aliases, level=level):
            for alias in aliases:
                yield alias.asname or alias.name, ast.ImportFrom(module, [alias], level)
        case ast.Assign():
            targets = node.targets
        case ast.AnnAssign(value=ast.expr()) | ast.AugAssign():
            targets = [node.target]

    for target in targets:
        for part in ast.walk(target):
            if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store):
                yield part.id, node
    if any(isinstance(part, ast.Lambda) for part in ast.walk(node)):
        yield LAMBDAS, node


def _top_level_statements(body: Iterable[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield the statements in a body and in its blocks, without entering defs and classes."""
    for node in body:
        blocks = [getattr(node, name, []) for name in ("body", "orelse", "finalbody")]
        for branch in (*getattr(node, "handlers", ()), *getattr(node, "cases", ())):
            blocks.append(branch.body)

        if isinstance(node, DEFINING_NODES) or not any(blocks):
            yield node
        else:
            for block in blocks:
                yield from _top_level_statements(block)


def _compile(tree: ast.Module) -> list[CodeType]:
    """Return all code objects in a module."""
    try:
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        codes = [compile(tree, "<source>", "exec", flags, dont_inherit=True)]
    except _UNPARSABLE:
        return []
    for code in codes:
        codes += [each for each in code.co_consts if isinstance(each, CodeType)]
    return codes
