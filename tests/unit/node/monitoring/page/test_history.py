"""The page's calculations, run by Node.js if it is installed."""

from __future__ import annotations

import shutil
import subprocess
from importlib.resources import files
from pathlib import Path

import pytest

NODE = shutil.which("node") or shutil.which("nodejs")


@pytest.mark.skipif(NODE is None, reason="needs Node.js")
def test_the_pages_script_computes_states_over_time_rates_and_texts(tmp_path: Path) -> None:
    source = files("tiercluster.node.monitoring.page") / "files" / "history.js"
    (tmp_path / "history.mjs").write_bytes(source.read_bytes())
    script = tmp_path / "test.mjs"
    script.write_bytes(Path(__file__).with_name("history.mjs").read_bytes())
    done = subprocess.run(
        [str(NODE), script], env={"TZ": "UTC"}, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
