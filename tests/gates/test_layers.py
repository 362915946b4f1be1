"""The part of the import contracts that import-linter cannot check by itself."""

from __future__ import annotations

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_a_folder_that_is_ordered_by_module_has_all_its_modules_in_the_contract() -> None:
    contracts = tomllib.loads((ROOT / "importlinter.toml").read_text())["contracts"]
    (contract,) = [each for each in contracts if "exhaustive_ignores" in each]
    listed = {name for layer in contract["layers"] for name in layer.split(" | ")}
    package = ROOT / contract["containers"][0].replace(".", "/")

    modules = {
        f"{folder}.{path.stem}"
        for folder in contract["exhaustive_ignores"]
        for path in (package / folder).glob("[!_]*.py")
    }

    assert modules
    assert modules <= listed
