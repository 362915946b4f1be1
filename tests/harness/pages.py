"""The pages of the documentation, and their blocks of code.

`tests/integration/docs/test_docs.py` runs a block unless a comment on the line above says not to:

    <!-- tested by: tests/FILE.py::test_NAME -->    that test reads it from the page and runs it
    <!-- sample -->                                 output that is only an illustration

`<!-- page tested by: ... -->` says the first of a whole page. Python between the lines `<!-- setup`
and `-->` is run, but not shown.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from tests import ROOT

from .process import WAIT_TIMEOUT_S

DOCS = ROOT / "docs"
FOR_CONTRIBUTORS = {*DOCS.glob("internals/**/*.md"), *DOCS.glob("design/*.md")}
USER_PAGES = sorted({*DOCS.rglob("*.md")} - FOR_CONTRIBUTORS)
WITH_EXAMPLES = [ROOT / "README.md", *USER_PAGES, DOCS / "internals/evidence.md"]

_BLOCK = re.compile(
    r"^(?:<!-- (?P<note>tested by|sample)(?:: (?P<detail>[^\n]+))? -->\n)?"
    r"(?:```(?P<language>[^\n]*)|<!-- setup)\n(?P<code>.*?)^(?(language)```|-->)$",
    re.DOTALL | re.MULTILINE,
)
_PAGE_NOTE = re.compile(r"^<!-- page (tested by): (.+) -->$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block of code on a page.

    Attributes:
        line: The line of the opening fence.
        opens_section: Whether it is the first block below its heading.
    """

    page: Path
    line: int
    language: str
    code: str
    note: str
    detail: str
    opens_section: bool

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"

    @property
    def is_run(self) -> bool:
        return self.language in ("python", "sh") and not self.note


def blocks_of(page: Path) -> list[Block]:
    text = page.read_text()
    blocks = []
    end = 0
    of_page = next(iter(_PAGE_NOTE.findall(text)), ("", ""))
    for found in _BLOCK.finditer(text):
        note, detail = (found["note"], found["detail"] or "") if found["note"] else of_page
        language = "python" if found["language"] is None else found["language"]
        line = text.count("\n", 0, found.start("code"))
        opens_section = "\n#" in text[end : found.start()]
        block = Block(
            page=page,
            line=line,
            language=language,
            code=found["code"],
            note=note,
            detail=detail,
            opens_section=opens_section,
        )
        blocks.append(block)
        end = found.end()
    return blocks


def section_of(page: Path, heading: str) -> str:
    """Return the text below a second-level heading, with its subsections."""
    return page.read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]


def left_to(test: str) -> list[str]:
    """Return the code of the blocks whose comment names this test, ordered by page and line."""
    blocks = (block for page in WITH_EXAMPLES for block in blocks_of(page))
    return [block.code for block in blocks if block.detail.endswith(f"::{test}")]


BLOCK = re.compile(r"^```(python|sh|text)\n(.*?)^```", re.DOTALL | re.MULTILINE)
ROW = re.compile(r"^\| .*? \| `(.+?)`(?: \(.*\))? \| `(.+)` \|$", re.MULTILINE)


def asserting(code: str) -> str:
    """Turn ``# ->`` comments into assertions, and lengthen timeouts for a busy machine."""
    code = re.sub(r"^( *)(.+?)  # -> (.+)$", r"\1assert (\2) == (\3)", code, flags=re.MULTILINE)
    return code.replace("timeout=0.5", f"timeout={WAIT_TIMEOUT_S}")


def python_of(page: Path, heading: str | None = None) -> str:
    """Join the Python blocks of a page or a section, hidden ones too, into a program.

    The program asserts the results that the page states.
    """
    text = page.read_text() if heading is None else section_of(page, heading)
    blocks = (found for found in _BLOCK.finditer(text) if found["language"] in ("python", None))
    return asserting("\n".join(block["code"] for block in blocks))
