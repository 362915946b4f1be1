"""The rules of style that ruff lacks. Usage: ``python -m tests.gates.style PATH...``."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PRONOUNS = frozenset(("one", "ones", "it", "its"))
MAX_POSITIONAL_ARGUMENTS = 6
HOT_PATH = "# Hot path:"  # begins a comment that exempts the statement below it from that limit

_STARTS_WITH_PARAMETER = re.compile(r"``\w+``((,| and) ``\w+``)*:")


def findings(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the advice for each violation in a module."""
    module = ast.parse(source)
    for call in calls_outside_hot_paths(module, source.split("\n")):
        if len(call.args) > MAX_POSITIONAL_ARGUMENTS:
            advice = f"pass at most {MAX_POSITIONAL_ARGUMENTS} arguments by position"
            yield call.lineno, f"{advice}, and the others by keyword"

    for node in ast.walk(module):
        match node:
            case ast.Assign() if is_packed(node):
                yield node.lineno, "write one assignment a line"
            case ast.For(iter=ast.IfExp()) | ast.comprehension(iter=ast.IfExp()):
                yield node.iter.lineno, "put the condition above the loop, or name the iterable"
            case ast.Name(name, ast.Store()) | ast.arg(name) if name in PRONOUNS:
                yield node.lineno, f"name {name!r} for what it holds"
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                if _STARTS_WITH_PARAMETER.match(ast.get_docstring(node) or ""):
                    yield node.lineno, "begin the docstring with a summary"


def calls_outside_hot_paths(
    node: ast.AST, lines: list[str], *, is_exempt: bool = False
) -> Iterator[ast.Call]:
    """Yield the calls in a syntax tree, except those in a statement that is marked as a hot path.

    The mark does not extend to nested statements, such as the body of a loop or of a function.
    """
    if isinstance(node, ast.stmt):
        is_exempt = is_marked_as_hot_path(node, lines)
    if isinstance(node, ast.Call) and not is_exempt:
        yield node
    for child in ast.iter_child_nodes(node):
        yield from calls_outside_hot_paths(child, lines, is_exempt=is_exempt)


def is_marked_as_hot_path(statement: ast.stmt, lines: list[str]) -> bool:
    """Return whether a line of the comment directly above a statement begins with `HOT_PATH`."""
    for index in reversed(range(statement.lineno - 1)):
        line = lines[index].strip()
        if line.startswith(HOT_PATH):
            return True
        if not line.startswith("#"):
            break
    return False


def is_packed(node: ast.Assign) -> bool:
    """Return whether this is like ``a, b = x, y``. A swap, as in ``old, a = a, []``, is not."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            if any(isinstance(item, ast.Starred) for item in (*targets, *values)):
                return False
            return set(map(ast.unparse, targets)).isdisjoint(map(ast.unparse, values))
    return False


def main(paths: list[Path]) -> int:
    """Print the violations in these files and directories, and return the exit status."""
    status = 0
    for file in python_files_in(paths):
        for line, advice in sorted(findings(file.read_text("utf-8"))):
            print(f"{file}:{line}: {advice}")
            status = 1
    return status


def python_files_in(paths: list[Path]) -> Iterator[Path]:
    for path in paths:
        if path.is_dir():
            yield from sorted(path.rglob("*.py"))
        else:
            yield path


if __name__ == "__main__":
    sys.exit(main([Path(name) for name in sys.argv[1:]]))
