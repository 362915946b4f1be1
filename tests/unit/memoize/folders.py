"""Creates the folders of projects, as colleagues would have them."""

from __future__ import annotations

from pathlib import Path

NAMED = {"pyproject.toml": '[project]\nname = "shop"\n'}


def write(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder
