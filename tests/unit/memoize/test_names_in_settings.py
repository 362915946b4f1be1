"""A file that a settings file names is found, however its name is spelled."""

from __future__ import annotations

from pathlib import Path

import pytest

from tiercluster.memoize.inputs.names_in_files import find_paths_named_in


@pytest.fixture(autouse=True)
def _in_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def create(name: str, data: bytes = b"") -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(data)


def named_in(file: str, text: bytes, *, is_settings: bool = True) -> list[str]:
    create(file, text)
    directory, _, _ = file.rpartition("/")
    path = str(Path(file).absolute())
    return find_paths_named_in(path, directory, is_settings=is_settings, is_read_natively=False)


@pytest.mark.parametrize(
    ("name", "text", "encoding"),
    [
        ("a, b; c (2).csv", "source = a, b; c (2).csv ; a comment", "utf-8"),
        ("raw data/my sales.csv", "source file: raw data/my sales.csv\r\n", "utf-8-sig"),
        ("../other team/#1 = best.csv", "- '../other team/#1 = best.csv'", "utf-8"),
        ("Größen/März.csv", "source = Größen/März.csv", "cp1252"),
        ("Данные/Товары.csv", "source = Данные/Товары.csv", "cp1251"),
        ("表.csv", "source = 表.csv", "cp932"),
        ("sales.csv", '{"source": "sales.csv"}', "utf-16"),
        ("Данные/Товары.csv", "source = Данные/Товары.csv\n", "utf-16"),
        ("Данные/Товары.csv", "source = Данные/Товары.csv\n", "utf-16-be"),
        ("data/ä.csv", r'{"source": "data\/\u00E4.csv"}', "ascii"),
        ("data/März.csv", r'source: "data/M\xE4rz.csv"', "ascii"),
        ("o'neil.csv", "source: 'o''neil.csv'", "ascii"),
        ("top 5%.csv", "source = top 5%%.csv", "ascii"),
        ("my shop.db", "url = sqlite:///my shop.db?mode=ro", "ascii"),
        ("my sales.csv", "source = ${base}/my sales.csv", "ascii"),
    ],
)
def test_a_name_is_found_in_any_syntax_and_encoding(name: str, text: str, encoding: str) -> None:
    create(name)
    create("unrelated.csv")
    assert named_in("settings.ini", text.encode(encoding)) == [name]


@pytest.mark.parametrize("form", ["{}/a, b.csv", "file://{}/a%2C%20b.csv", "~/a, b.csv"])
def test_an_absolute_path_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    create("../a, b.csv")
    text = f"source file = {form.format(tmp_path)}"
    assert named_in("settings.ini", text.encode()) == [f"{tmp_path}/a, b.csv"]


def test_a_part_of_a_word_or_of_another_path_names_nothing() -> None:
    for name in "sales.csv", "data/other.csv", "2024":
        create(name)
    text = b"old_sales.csv sales.csv.gz https://host/sales.csv data/missing.csv 2024 . .. /"
    assert named_in("settings.ini", text) == []


def test_folders_and_globs_are_found() -> None:
    create("raw data/a.csv")
    text = "folder = raw data/\nparts = out/*.csv".encode("utf-16")
    assert named_in("settings.ini", text) == ["out/*.csv", "raw data"]


def test_settings_that_only_a_library_has_opened_are_searched_too() -> None:
    create("a, b.csv")
    assert named_in("conf/data.yaml", b"source: a, b.csv", is_settings=False) == ["a, b.csv"]


@pytest.mark.parametrize("folder", ["hub/models--shop--tiny", "tiny/.cache/huggingface"])
def test_a_downloaded_list_of_files_does_not_name_the_files_of_the_project(folder: str) -> None:
    create("README.md")
    create(f"{folder}/weights.bin")
    text = b'{"README.md": 1, "weights.bin": 2}'
    assert named_in(f"{folder}/list.json", text, is_settings=False) == [f"{folder}/weights.bin"]
