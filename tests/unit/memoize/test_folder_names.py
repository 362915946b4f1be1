"""Copies of a project share a result, unless the code reads the name of the project's folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project, fill

PROGRAM = """
    import os, re, types
    from pathlib import Path
    from caches import RUNS, cache

    HERE = Path(__file__).resolve().parent
    ROOT = os.path.dirname(__file__)
    DATA = HERE / "data"
    FILE = os.path.join(ROOT, "data", "cats", "a.txt")
    FOLDERS = {"top": HERE}
    CONFIG = types.SimpleNamespace(root=HERE, name="study")

    def label(prefix, folder): return prefix + folder.name
    def top(): return Path(__file__).parent

    @cache.cached
    def f(x=0):
        RUNS.append(x)
        $body
"""


def run_in_two_copies(project: Project, body: str) -> list[tuple[object, int]]:
    """Return the result and the number of runs in the folders ``checkout1`` and ``checkout2``."""
    outcomes = []
    for _ in range(2):
        app = project.load(PROGRAM, {"data/cats/a.txt": "a b"}, body=body)
        outcomes.append((app.f(app.HERE), len(app.RUNS)))
    return outcomes


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "name",
    [
        "HERE.name",
        "DATA.parent.stem",
        "HERE.parts[-1]",
        "x.name",
        "CONFIG.root.name",
        "FOLDERS['top'].name",
        "top().name",
        "label('', folder=HERE)",
        "str(HERE).split('/')[-1]",
        "ROOT[-9:]",
        "__file__.split('/')[-2]",
        "Path(__file__).resolve().parents[0].name",
        "Path(FILE).parts[-4]",
        "os.path.basename(ROOT)",
        "os.path.basename(os.path.dirname(os.path.abspath(__file__)))",
        "re.search(r'checkout\\d', __file__)[0]",
        "name_of()",
    ],
)
def test_a_copy_computes_its_own_result_from_its_name(project: Project, name: str) -> None:
    body = """
        def name_of():
            folder = DATA.parent
            return folder.name
        return int(($name)[-1])
    """
    outcomes = run_in_two_copies(project, fill(body, name=name))
    assert outcomes == [(1, 1), (2, 1)]


@pytest.mark.parametrize(
    "read",
    [
        "[file.name for file in HERE.glob('data/*/*.txt')]",
        "[file.stem for file in (Path(__file__).parent / 'data').iterdir()]",
        "(x / 'data/cats/a.txt').read_text().split()",
        "[DATA.name, CONFIG.name, Path(__file__).stem, label('', DATA)]",
        "[Path(FILE).parts[-2], FILE.split('/')[-1], FILE.endswith('.txt')]",
        "os.path.basename(os.path.join(os.path.dirname(__file__), 'data'))",
    ],
)
def test_copies_share_a_result_from_the_names_inside_them(project: Project, read: str) -> None:
    assert [runs for _, runs in run_in_two_copies(project, f"return {read}")] == [1, 0]


@pytest.mark.parametrize("name", ["Path.cwd().name", "os.path.basename(os.getcwd())"])
def test_the_name_of_the_working_directory_counts(
    project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    app = project.load(PROGRAM, body=f"return {name}")
    for folder in ("first", "second"):
        (tmp_path / folder).mkdir()
        monkeypatch.chdir(tmp_path / folder)
        assert app.f() == folder
