"""The rules of style that ruff lacks. Usage: ``python -m tests.gates.style PATH...``."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

PRONOUNS = frozenset(("one", "ones", "it", "its"))

_STARTS_WITH_PARAMETER = re.compile(r"``\w+``((,| and) ``\w+``)*:")


def findings(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the advice for each violation in a module."""
    for node in ast.walk(ast.parse(source)):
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
    for path in paths:
        files = sorted(path.rglob("*.py")) if path.is_dir() else [path]
        for file in files:
            for line, advice in sorted(findings(file.read_text("utf-8"))):
                print(f"{file}:{line}: {advice}")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main([Path(name) for name in sys.argv[1:]]))
