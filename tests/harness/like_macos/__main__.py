"""Runs a command under the imitation, with the limits and folders of a terminal on a Mac."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from . import like_macos

MAX_OPEN_FILES = 256


def main(command: list[str]) -> int:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (MAX_OPEN_FILES, hard))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        Path(folder, "private").mkdir()
        temporary = Path(folder, "var")  # a link, as /var is on macOS
        temporary.symlink_to("private")
        return subprocess.call(command, env=like_macos(os.environ) | {"TMPDIR": str(temporary)})


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python -m tests.harness.like_macos COMMAND...")
    sys.exit(main(sys.argv[1:]))
