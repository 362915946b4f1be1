"""Format, lint, types and import layers are part of the suite, and run beside the other tests."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests import ROOT


def test_the_tools_have_no_complaint() -> None:
    dev = ROOT / "dev"
    done = subprocess.run([dev, "check"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("platform", "package"), [("darwin", "tiercluster"), ("win32", "tiercluster.client")]
)
def test_the_types_hold_on_other_platforms(platform: str, package: str) -> None:
    options = ["--platform", platform, "--cache-dir", f".mypy_cache/{platform}", "-p", package]
    # -E keeps out the imitation of macOS, under which mypy would still make the calls of Linux.
    command = [sys.executable, "-E", "-m", "mypy", *options]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
