"""Where the suites are unpacked, and the virtual environment in which they run."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

from .suites import GLUE, Suite

PROJECT = Path(__file__).parents[4]


class Workshop:
    """A folder that is kept between runs, outside the repository."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.python = directory / "venv" / "bin" / "python"

    def prepare(self, suite: Suite) -> Path:
        """Install what the suite needs; return its unpacked source, fresh, with our files in it."""
        if not self.python.exists():
            _run(sys.executable, "-m", "venv", str(self.directory / "venv"))
        # The project is installed each time, because another checkout may have used the folder.
        self._pip("install", "--editable", str(PROJECT), "pytest", suite.requirement, *suite.needs)
        source = self._unpacked(suite)
        for ours, theirs in suite.files.items():
            shutil.copy(GLUE / ours, source / theirs)
        return source

    def _unpacked(self, suite: Suite) -> Path:
        place = self.directory / suite.requirement
        archives = self.directory / "archives" / suite.requirement
        if not archives.exists():
            options = ("--no-deps", "--no-binary", suite.package, "--dest", str(archives))
            self._pip("download", *options, suite.requirement)
        shutil.rmtree(place, ignore_errors=True)
        (archive,) = archives.glob("*.tar.gz")
        with tarfile.open(archive) as packed:
            packed.extractall(place)
        (source,) = place.iterdir()
        return source

    def _pip(self, *arguments: str) -> None:
        options = ("-qq", "--disable-pip-version-check")
        _run(str(self.python), "-m", "pip", *options, *arguments)


def _run(*command: str) -> None:
    subprocess.run(command, check=True)
