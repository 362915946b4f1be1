"""Checks that nothing imports a test module. Usage: ``python -m tests.gates.layout FOLDER``."""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path


def imports_in(source: str) -> Iterator[tuple[int, str]]:
    """Yield the line and the dotted name of everything that a module imports."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Import(aliases):
                yield from ((node.lineno, alias.name) for alias in aliases)
            case ast.ImportFrom(module, aliases, level):
                origin = "." * level + (f"{module}." if module else "")
                yield from ((node.lineno, origin + alias.name) for alias in aliases)


def is_from_test_module(name: str) -> bool:
    """Return whether a name is from one of our test modules. Other projects' may be imported."""
    return name.startswith(("tests.", ".")) and ".test_" in name


def main(folder: Path) -> int:
    """Print the violations in a folder, and return the exit status."""
    status = 0
    for file in sorted(folder.rglob("*.py")):
        for line, name in imports_in(file.read_text("utf-8")):
            if is_from_test_module(name):
                print(f"{file}:{line}: {name}: move what tests share into a support module")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
