"""Format, lint, types and import layers are part of the suite, and run beside the other tests."""

from __future__ import annotations

import subprocess

from tests import ROOT


def test_the_tools_have_no_complaint() -> None:
    dev = ROOT / "dev"
    done = subprocess.run([dev, "check"], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
