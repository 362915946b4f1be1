"""Runs the tests of arrays and tables with the oldest numpy, pandas, pyarrow and polars that
pyproject.toml allows: `python -m tests.oldest [ARGUMENTS OF PYTEST]`. It needs Python 3.11 or 3.12,
for which those versions have wheels."""

from __future__ import annotations

import subprocess
import sys
import tomllib
import venv

from tests import ROOT

WORK = ROOT / "build" / "oldest"
LIBRARIES = ("numpy", "pandas", "polars", "pyarrow")
TESTS = (
    "tests/property/test_random_tables.py",
    "tests/unit/values/test_arrays.py",
    "tests/unit/values/test_tables.py",
    "tests/unit/memoize/test_array_fingerprints.py",
)


def oldest_versions() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    return sorted({one.replace(">=", "==") for name in LIBRARIES for one in extras[name]})


def main() -> int:
    python = WORK / "bin" / "python"
    if not python.exists():
        venv.create(WORK, with_pip=True)
    # pandas 2.2 cannot use the zones of later versions of dateutil.
    packages = ["--editable", ROOT, "pytest", "hypothesis", "python-dateutil<3", *oldest_versions()]
    install = [python, "-m", "pip", "install", "--quiet", "--only-binary", ",".join(LIBRARIES)]
    test = [python, "-m", "pytest", *TESTS, *sys.argv[1:]]
    return subprocess.call([*install, *packages]) or subprocess.call(test, cwd=ROOT)


if __name__ == "__main__":
    sys.exit(main())
