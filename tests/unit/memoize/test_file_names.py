"""The one recognizer of strings that may name files."""

import pytest

from tiercluster.memoize.code.file_names import MAX_NAME_CHARS, file_names_in


@pytest.mark.parametrize(
    "name", ["a.csv", ".env", "year=2026/my sales.csv", "my data/2026", "data/", "*.parquet"]
)
def test_a_name_has_a_suffix_or_a_directory(name: str) -> None:
    assert file_names_in([name, f"file:///{name}"]) == [name, f"/{name}"]


@pytest.mark.parametrize(
    "text", ["word", "The end.", "a / b", "../", "s3://a/b.csv", "a\nb.csv", "a\0.csv"]
)
def test_other_text_is_no_name(text: str) -> None:
    assert file_names_in([text, "a" * MAX_NAME_CHARS + ".csv"]) == []
