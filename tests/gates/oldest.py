"""Tests arrays, tables and images with the oldest libraries that pyproject.toml allows.

Usage: `python -m tests.gates.oldest [ARGUMENTS OF PYTEST]`. With ``-m ""`` they include the fuzzer
of values. It needs Python 3.14, for which those versions have wheels.

PyTorch is left out: its wheels on PyPI take several GB.
"""

from __future__ import annotations

import subprocess
import sys
import tomllib
import venv

from tests import ROOT

WORK = ROOT / "build" / "oldest"
LIBRARIES = ("numpy", "pandas", "pillow", "polars", "pyarrow", "scipy", "xarray")
TOOLS = ("pytest", "hypothesis", "pydantic")
TESTS = (
    "tests/chaos/fuzz/test_values.py",
    "tests/unit/property/test_random_tables.py",
    "tests/unit/values/test_arrays.py",
    "tests/unit/values/test_libraries.py",
    "tests/unit/values/test_tables.py",
    "tests/unit/memoize/test_array_fingerprints.py",
)


def oldest_versions() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    return sorted({spec.replace(">=", "==") for name in LIBRARIES for spec in extras[name]})


def main() -> int:
    python = WORK / "bin" / "python"
    if not python.exists():
        venv.create(WORK, with_pip=True)
    # pandas 2 cannot use the zones of later versions of dateutil.
    packages = ["--editable", ROOT, *TOOLS, "python-dateutil<3", *oldest_versions()]
    install = [python, "-m", "pip", "install", "--quiet", "--only-binary", ",".join(LIBRARIES)]
    test = [python, "-m", "pytest", *TESTS, *sys.argv[1:]]
    return subprocess.call([*install, *packages]) or subprocess.call(test, cwd=ROOT)


if __name__ == "__main__":
    sys.exit(main())
