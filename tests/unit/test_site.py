"""The documentation as a site and on GitHub: every page is listed, and every link resolves."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.pages import DOCS, FOR_CONTRIBUTORS, USER_PAGES
from tests.harness.process import python_output
from tiercluster.node.health.findings import Runbook

PAGES = sorted(DOCS.rglob("*.md"))
DECISIONS = DOCS / "decisions"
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


def _linked_from(page: Path) -> set[Path]:
    return {page.parent / target for target, _ in LINK.findall(_prose(page))}


def test_the_navigation_lists_every_user_page_once() -> None:
    nav = (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[2]
    listed = [DOCS / name for name in re.findall(r" (\S+\.md)$", nav, re.MULTILINE)]
    assert sorted(listed) == USER_PAGES, "add the page to `nav` in mkdocs.yml, or take it out there"


def test_the_home_page_leads_to_the_pages_for_contributors() -> None:
    assert _linked_from(DOCS / "README.md") >= {*FOR_CONTRIBUTORS, DECISIONS / "README.md"}


def test_the_index_of_the_decisions_lists_each_with_its_title() -> None:
    index = (DECISIONS / "README.md").read_text()
    for page in DECISIONS.glob("0*.md"):
        _, number, title = page.read_text().partition("\n")[0].split(" ", 2)
        assert f"- [{number}]({page.name}) {title}\n" in index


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
