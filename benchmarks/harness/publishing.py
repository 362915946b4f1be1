"""Records a run in `results/`, and writes its tables and pictures into the documentation.

A benchmark names each thing that it shows. `NAME.svg` is a file in `docs/images/`. Any other name
is Markdown, and goes between `<!-- bench NAME -->` and `<!-- end -->`, on whichever page has them.
"""

from __future__ import annotations

import importlib
import json
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from .rounds import Comparison, cells

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
RESULTS = ROOT / "benchmarks" / "results"
PREVIEWS = ROOT / "build" / "benchmarks"


def table(rows: Iterable[Mapping[str, str]]) -> str:
    """Return a Markdown table. The keys of the first row are the headings."""
    rows = list(rows)
    headings = list(rows[0])
    lines = [headings, ["---"] + ["---:"] * (len(headings) - 1)]
    lines += [[row.get(heading, "") for heading in headings] for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def tables(results: Mapping[str, Comparison], unit: str) -> str:
    """Return a table for each case, with a row for each measurement."""
    shown = []
    for case, comparison in results.items():
        names = next(iter(comparison.values()))
        shown.append(table({f"{case}, {unit}": name} | cells(comparison, name) for name in names))
    return "\n\n".join(shown)


def preview(caption: str, shown: Mapping[str, str]) -> None:
    """Print the tables, and write the pictures outside the documentation."""
    print(caption)
    for name, text in shown.items():
        if name.endswith(".svg"):
            PREVIEWS.mkdir(parents=True, exist_ok=True)
            (PREVIEWS / name).write_text(text, encoding="utf-8")
            print(f"\n{PREVIEWS / name}")
        else:
            print(f"\n{text}")


def save(benchmark: str, caption: str, results: Any) -> None:
    record = {"caption": caption, "results": results}
    (RESULTS / f"{benchmark}.json").write_text(json.dumps(record) + "\n")


def redraw(benchmark: str) -> None:
    for path, text in derived(benchmark).items():
        path.write_text(text, encoding="utf-8")


def derived(benchmark: str) -> dict[Path, str]:
    """Return what each file that shows the recorded run should contain."""
    try:
        record = json.loads((RESULTS / f"{benchmark}.json").read_text())
    except FileNotFoundError:
        sys.exit(f"no run is recorded: run ./dev bench {benchmark} --save")
    files = {}
    show = importlib.import_module(f"benchmarks.{benchmark}").show
    for name, text in show(record["results"]).items():
        if name.endswith(".svg"):
            files[DOCS / "images" / name] = text
        else:
            _fill(files, name, f"\n\n{text}\n\n{record['caption']}\n\n")
    return files


def _fill(files: dict[Path, str], name: str, text: str) -> None:
    """Put into ``files`` the page that has the named block, with that block's new text."""
    for path in DOCS.rglob("*.md"):
        page = files.get(path) or path.read_text(encoding="utf-8")
        if block := re.search(f"<!-- bench {name} -->(.*?)<!-- end -->", page, re.DOTALL):
            files[path] = page[: block.start(1)] + text + page[block.end(1) :]
            return
    sys.exit(f"no page in {DOCS} has the lines <!-- bench {name} --> and <!-- end -->")
