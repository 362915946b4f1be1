"""The documentation as a site and on GitHub: every page is listed, and every link resolves."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.process import python_output
from tiercluster.node.health.findings import Runbook

DOCS = ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
FENCED = re.compile(r"^```.*?^```$", re.DOTALL | re.MULTILINE)
LINK = re.compile(r"\]\((?!https?://)([^)#\s]*)(?:#([^)\s]*))?\)")
MAX_WORDS = 500


def _prose(page: Path) -> str:
    return FENCED.sub("", page.read_text())


def _anchors(page: Path) -> set[str]:
    """The anchors that both GitHub and the site generate."""
    heads = re.findall(r"^#+ (.+)$", _prose(page), re.MULTILINE)
    plain = [re.sub(r"[^\w\s-]", "", head).strip().lower() for head in heads]
    return {re.sub(r"\s", "-", head) for head in plain if not re.search(r"[-\s]{2}", head)}


def test_the_site_lists_every_page_once() -> None:
    nav = (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[2]
    assert sorted(re.findall(r"- (\S+\.md)$", nav, re.MULTILINE)) == sorted(
        str(page.relative_to(DOCS)) for page in PAGES
    ), "add the page to `nav` in mkdocs.yml, or take it out there"


@pytest.mark.parametrize(
    "page", [*PAGES, *ROOT.glob("*.md")], ids=lambda p: str(p.relative_to(ROOT))
)
def test_every_link_leads_somewhere(page: Path) -> None:
    for target, anchor in LINK.findall(_prose(page)):
        end = (page.parent / target).resolve() if target else page
        assert end.exists(), f"{target} does not exist"
        assert not anchor or anchor in _anchors(end), f"{target or page.name} has no #{anchor}"
        if DOCS in page.parents:
            assert DOCS in end.parents, f"{target} is no part of the site: name the file instead"


@pytest.mark.parametrize("page", Runbook)
def test_every_runbook_that_a_command_names_is_a_heading_of_the_operations_page(
    page: Runbook,
) -> None:
    assert page in _anchors(DOCS / "operations.md")


def test_the_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= MAX_WORDS


def test_the_site_is_built_without_a_warning(tmp_path: Path) -> None:
    pytest.importorskip("material")
    places = ("--config-file", ROOT / "mkdocs.yml", "--site-dir", tmp_path)
    python_output("-m", "mkdocs", "build", "--quiet", "--strict", *places)
    pages = [page.read_text() for page in tmp_path.rglob("*.html")]
    assert not re.findall(r'(?:src|rel="stylesheet" href)="?https?:.*', "".join(pages)), "loaded"
