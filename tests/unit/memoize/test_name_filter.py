"""The filter lets every name of an existing file through, and little else."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random

import pytest

from tests.harness.seeds import seeds
from tiercluster.memoize.inputs import files
from tiercluster.memoize.inputs.name_filter import NameFilter


def random_segment(random: Random) -> str:
    return (
        "a" + "".join(random.choices("bZ7 ._-(Ü数", k=random.randrange(6))) + random.choice("x)é")
    )


@pytest.mark.parametrize("seed", seeds(3, 100))
def test_each_spelling_of_an_existing_name_is_accepted(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    for number in range(20):
        directory = tmp_path / str(number)
        segments = [random_segment(random) for _ in range(random.randint(1, 3))]
        name = "/".join(segments) + ".csv"
        path = directory / name
        path.parent.mkdir(parents=True)
        path.touch()

        name_filter = NameFilter([str(directory)])
        for spelling in (name, f"./{name}", f"sqlite:///{name}", str(path), f"file://{path}"):
            in_json = json.dumps({"source": spelling})
            for text in (f"1,{spelling},2", in_json, in_json.replace("/", r"\/")):
                assert name_filter.accepts(text.encode()), text


def test_strings_that_only_look_like_paths_are_dropped(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    others = {"ann.lee@example.com", "2026/01/02", "the data", "missing.csv", "and/or"}
    names = {"data/a.csv", "../b.csv", "part*.csv"}
    assert NameFilter([str(tmp_path)]).select(others | names) == names


def test_nothing_is_dropped_beside_a_directory_that_is_too_large_to_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_FILES", 200)
    for number in range(200):
        (tmp_path / f"{number}.png").touch()
    assert NameFilter([str(tmp_path)]).accepts(b"unlisted.png")
