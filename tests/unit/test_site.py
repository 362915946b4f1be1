"""The documentation as a site and on GitHub: its pages, links and API reference."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.harness.pages import DOCS, USER_PAGES, section_of
from tests.harness.process import python_output
from tiercluster import Client, errors, local
from tiercluster.client.admin import Admin
from tiercluster.testing.nodes import Nodes

PAGES = sorted(DOCS.rglob("*.md"))
DESIGN = DOCS / "design"
SOURCE_SUFFIXES = (".py", ".js", ".yaml", ".toml", ".service")
FENCED = re.compile(r"^```.*?^```$", re.DOTALL | re.MULTILINE)
LINK = re.compile(r"\]\((?!https?://)([^)#\s]*)(?:#([^)\s]*))?\)")
BUILD_S = 300.0  # on a busy machine
PUBLIC_MODULES = (
    "tiercluster",
    "tiercluster.errors",
    "tiercluster.telemetry",
    "tiercluster.testing",
)
ADAPTER = re.compile(r"^class (\w*Tiercluster(?!Dict)\w+)", re.MULTILINE)


def _prose(page: Path) -> str:
    return FENCED.sub("", page.read_text())


def _anchors(page: Path) -> set[str]:
    """The anchors that both GitHub and the site generate."""
    heads = re.findall(r"^#+ (.+)$", _prose(page), re.MULTILINE)
    plain = [re.sub(r"[^\w\s-]", "", head).strip().lower() for head in heads]
    return {re.sub(r"\s", "-", head) for head in plain if not re.search(r"[-\s]{2}", head)}


def _linked_from(page: Path) -> set[Path]:
    return {page.parent / target for target, _ in LINK.findall(_prose(page))}


def test_the_navigation_lists_every_page_once() -> None:
    nav = (ROOT / "mkdocs.yml").read_text().partition("\nnav:")[2]
    listed = [DOCS / name for name in re.findall(r" (\S+\.md)$", nav, re.MULTILINE)]
    assert sorted(listed) == PAGES, "add the page to `nav` in mkdocs.yml, or take it out there"


def test_the_home_page_leads_to_the_pages_for_contributors() -> None:
    assert DOCS / "internals/architecture.md" in _linked_from(DOCS / "README.md")


def test_the_index_of_the_design_pages_lists_each_with_its_title() -> None:
    index = DESIGN / "README.md"
    for page in {*DESIGN.glob("*.md")} - {index}:
        title = page.read_text().partition("\n")[0].removeprefix("# ")
        assert f"[{title}]({page.name})" in index.read_text()


@pytest.fixture(scope="module")
def sources() -> str:
    """The text of all code and deployment files."""
    folders = ("tiercluster", "tests", "benchmarks", "examples", "compose", "deploy")
    files = (path for folder in folders for path in (ROOT / folder).rglob("*.*"))
    return "".join(path.read_text() for path in files if path.suffix in SOURCE_SUFFIXES)


def test_every_page_and_section_that_the_code_names_exists(sources: str) -> None:
    for name, anchor in set(re.findall(r"docs/([\w/-]+\.md)(?:#([\w-]+))?", sources)):
        assert (DOCS / name).exists(), f"docs/{name} does not exist"
        assert not anchor or anchor in _anchors(DOCS / name), f"docs/{name} has no #{anchor}"
    assert not re.findall(r"ecisions?[ /]0\d{3}", sources), "name a design page instead"


@pytest.mark.slow
def test_the_files_and_names_on_the_design_pages_exist(sources: str) -> None:
    text = "".join(map(_prose, DESIGN.glob("*.md")))
    for path in re.findall(r"`(\w+/[\w/.]*)`", text):
        assert (ROOT / path).exists() or (ROOT / "tiercluster" / path).exists(), path
    names = {word for name in re.findall(r"`([\w.]+)`", text) for word in name.split(".")}
    test_files = {path.stem for path in (ROOT / "tests").rglob("test_*.py")}
    assert sorted(name for name in names - test_files if name not in sources) == []


@pytest.mark.parametrize(
    "page",
    [*PAGES, *ROOT.glob("*.md"), ROOT / "tests" / "README.md"],
    ids=lambda p: str(p.relative_to(ROOT)),
)
def test_every_link_leads_somewhere(page: Path) -> None:
    for target, anchor in LINK.findall(_prose(page)):
        end = (page.parent / target).resolve() if target else page
        assert end.exists(), f"{target} does not exist"
        assert not anchor or anchor in _anchors(end), f"{target or page.name} has no #{anchor}"
        if DOCS in page.parents:
            assert DOCS in end.parents, f"{target} is no part of the site: name the file instead"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The files of the site by path. The build fails at any warning, unless it is `--quiet`."""
    pytest.importorskip("material")
    directory = tmp_path_factory.mktemp("site")
    places = ("--config-file", ROOT / "mkdocs.yml", "--site-dir", directory)
    python_output("-m", "mkdocs", "build", "--strict", *places, timeout_s=BUILD_S)
    files = [*directory.rglob("*.html"), directory / "search" / "search_index.json"]
    return {str(file.relative_to(directory)): file.read_text() for file in files}


@pytest.mark.slow
def test_the_site_loads_nothing_from_another_host(site: dict[str, str]) -> None:
    assert not re.findall(r'(?:src|rel="stylesheet" href)="?https?:.*', "".join(site.values()))


@pytest.mark.slow
def test_the_search_finds_the_user_pages_and_no_others(site: dict[str, str]) -> None:
    entries = json.loads(site["search/search_index.json"])["docs"]
    found = {entry["location"].partition("#")[0].rstrip("/") or "README" for entry in entries}
    assert found == {page.relative_to(DOCS).with_suffix("").as_posix() for page in USER_PAGES}


# --- the API reference ----------------------------------------------------------------------------


def _public() -> dict[str, Any]:
    """The public objects, by the path that the reference gives them."""
    found: dict[str, Any] = {f"{Admin.__module__}.Admin": Admin}
    for module in map(import_module, PUBLIC_MODULES):
        found |= {f"{module.__name__}.{name}": getattr(module, name) for name in module.__all__}
    return found


def _members(kind: Any) -> dict[str, Any]:
    """The public members that our own classes define."""
    ours = [cls for cls in getattr(kind, "__mro__", ()) if cls.__module__.startswith("tiercluster")]
    return {
        name: member
        for cls in reversed(ours)
        if cls is not Nodes  # the machinery of `Cluster`
        for name, member in vars(cls).items()
        if not name.startswith("_") or name == "__call__"
    }


def _anchored(site: dict[str, str]) -> set[str]:
    """What has a section of its own. Without a docstring it has none."""
    return set(re.findall(r'<h\d id="(tiercluster\.[\w.]+)"', "".join(site.values())))


def _described(one: Any) -> set[str]:
    """The arguments or attributes that a docstring lists."""
    return set(re.findall(r"^    \**(\w+): ", inspect.getdoc(one) or "", re.MULTILINE))


@pytest.mark.slow
def test_the_reference_has_every_public_name_and_member(site: dict[str, str]) -> None:
    expected = set(_public()) - {"tiercluster.errors"}
    for path, public in _public().items():
        if not path.startswith("tiercluster.telemetry."):  # subclasses that add nothing
            expected |= {f"{path}.{name}" for name in _members(public).keys() - _described(public)}
    assert sorted(expected - _anchored(site)) == []


@pytest.mark.slow
def test_the_reference_has_no_private_name(site: dict[str, str]) -> None:
    assert [path for path in _anchored(site) if re.search(r"\._[^_]", path)] == []


@pytest.mark.slow
def test_the_reference_has_every_adapter(site: dict[str, str]) -> None:
    adapters = {
        f"tiercluster.contrib.{module.stem}.{name}"
        for module in (ROOT / "tiercluster" / "contrib").glob("*.py")
        for name in ADAPTER.findall(module.read_text())
    }
    assert adapters
    assert sorted(adapters - _anchored(site)) == []


@pytest.mark.parametrize("one", [Client, Admin, local], ids=lambda one: one.__name__)
def test_every_argument_is_described(one: Any) -> None:
    """The asyncio classes refer to these."""
    for call in [one, *(getattr(one, name) for name in _members(one))]:
        if callable(call):
            assert inspect.signature(call).parameters.keys() - {"self"} <= _described(call), call


def _tree(error: type, start: str = "") -> Iterator[str]:
    """In any order: each error's line, without the drawing, after the names of its ancestors."""
    standard = [base.__name__ for base in error.__bases__[1:]]
    yield start + error.__name__ + "".join(f" ({name})" for name in standard)
    for child in error.__subclasses__():
        if child.__module__ == error.__module__:
            yield from _tree(child, f"{start}{error.__name__}/")


def test_every_error_is_exported_and_in_its_place_in_the_tree() -> None:
    drawn, path = [], []
    page = section_of(DOCS / "reference/api/client.md", "Exceptions")
    for line in FENCED.findall(page)[0].splitlines()[1:-1]:
        name = line.lstrip("│├└─ ")
        path[(len(line) - len(name)) // 4 :] = [name.split()[0]]
        drawn.append("/".join([*path[:-1], name]))
    assert sorted(drawn) == sorted(_tree(errors.TierclusterError))
    assert sorted(errors.__all__) == sorted(line.split("/")[-1].split()[0] for line in drawn)
