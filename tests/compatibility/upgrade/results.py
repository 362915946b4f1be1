"""The default keys and results of cached functions, as releases have stored them.

Keys depend on the bytecode, so each version of Python has its own archive and list of keys.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.harness.process import WAIT_TIMEOUT_S, environment, output_of

from .releases import HERE

PYTHON = f"py{sys.version_info.major}.{sys.version_info.minor}"
SECRET = "the secret of all archives in this directory"

# By release, the calls of `shop/job.py` that this version computes once more. Each has the words
# with which the changelog's section on upgrading tells users about it.
RECOMPUTED: Mapping[str, Mapping[str, str]] = {}
# By release, the calls that used an older NumPy than `constraints.txt` has. They keep their keys.
WITH_OLDER_LIBRARIES: Mapping[str, tuple[str, ...]] = {"0.1.0": ("array", "table")}


def run_job(store: str | Path) -> str:
    """Run ``shop/job.py`` in a new checkout against a directory or address, and return its JSON."""
    with tempfile.TemporaryDirectory() as home:
        checkout = shutil.copytree(HERE / "shop", Path(home, "checkout"))
        (checkout / "pyproject.toml").write_text('[project]\nname = "shop"\n')
        (checkout / "data").mkdir()
        (checkout / "data/sales.csv").write_text("tea,2")
        env = environment(
            TIERCLUSTER_HMAC_KEY=SECRET, TIERCLUSTER_CACHED="strict", SHOP_REGION="north"
        )
        return output_of([sys.executable, "job.py", str(store)], env, WAIT_TIMEOUT_S, checkout)


def python_for(release: str) -> str:
    """Return ``PYTHON`` if the release has results for it, or else the newest one that has any."""
    pythons = [path.stem.split("-")[2] for path in HERE.glob(f"results-{release}-*.json")]
    return PYTHON if PYTHON in pythons else max(pythons)


def verify_results(store: str | Path, release: str) -> None:
    """Check that each call has the key that it had in this release, and hits the same result.

    The calls in RECOMPUTED need only return the same result. That goes for all calls on a Python
    that the release did not support.
    """
    python = python_for(release)
    expected = json.loads((HERE / f"results-{release}-{python}.json").read_text())
    calls = json.loads(run_job(store))
    for name in WITH_OLDER_LIBRARIES.get(release, ()):
        expected[name]["found"] = "changed"
    for name in RECOMPUTED.get(release, {}) if python == PYTHON else list(expected):
        expected[name] = calls[name] | {"result": expected[name]["result"]}
    assert calls == expected, "keep the keys, or add an upgrade step and list it in RECOMPUTED"
