"""What users read points only to what an installed package has."""

from __future__ import annotations

import re
from pathlib import Path

from tests import ROOT

PACKAGE = ROOT / "tiercluster"
PUBLIC_FOLDERS = (PACKAGE, PACKAGE / "contrib", PACKAGE / "testing")

NOT_IN_THE_WHEEL = (
    *("docs/", "compose/", "deploy/", "examples/", "benchmarks/", "tests/", "./dev"),
    *(".md", "README", "CONTRIBUTING", "ARCHITECTURE", "Troubleshooting", "pip install ."),
)


def _shown_to_users(path: Path) -> str:
    """Return a file without its comments, and without its docstring if the module is internal."""
    text = path.read_text(encoding="utf-8")
    if text.startswith('"""') and path.parent not in PUBLIC_FOLDERS:
        text = text.split('"""', 2)[2]
    return re.sub(r"# .*|hashlib\.md5", "", text)  # The hash is not a Markdown file.


def test_messages_help_and_docstrings_point_to_nothing_that_the_wheel_lacks() -> None:
    found = []
    for path in PACKAGE.rglob("*.*"):
        if path.suffix in (".py", ".js", ".html"):
            text = _shown_to_users(path)
            found += [f"{path}: {name}" for name in NOT_IN_THE_WHEEL if name in text]
    assert not found, "say the remedy instead; a pointer for contributors belongs in a comment"
