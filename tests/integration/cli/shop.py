"""A user's project with a local cache, in which each step is a new process."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.projects import fill

STEPS = """
    import logging
    import tiercluster

    cache = tiercluster.connect($options)
    log = logging.getLogger(__name__)

    class Cleaner:
        @cache.cached
        def clean(self, text):
            log.info("$message")
            print("computing clean")
            return text.strip()

    @cache.batched
    def lengths(texts):
        log.info("$message")
        print("computing lengths")
        return [len(text) for text in texts]

    def main():
        Cleaner().clean(" tea ")
        lengths(["tea", "coffee"])

    $ending
"""
GUARDED = 'if __name__ == "__main__":\n    main()'


class Shop:
    def __init__(self, root: Path, name: str = "shop") -> None:
        self.path = root / name
        self.path.mkdir()
        self.env = environment(
            HOME=str(root),
            XDG_CACHE_HOME=str(root / "cache"),
            XDG_STATE_HOME=str(root / "state"),
            GIT_CONFIG_NOSYSTEM="1",
        )

    def git(self, *arguments: str) -> str:
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        done = subprocess.run(
            ["git", *identity, *arguments],
            cwd=self.path,
            env=self.env,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def commit(self, subject: str) -> None:
        if not (self.path / ".git").exists():
            self.git("init", "--initial-branch=main")
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message", subject)

    def edit(self, name: str, old: str, new: str) -> None:
        text = (self.path / name).read_text()
        assert old in text
        (self.path / name).write_text(text.replace(old, new))

    def value(self, expression: str, module: str = "app") -> str:
        done = self.python("-c", f"import {module}; print({expression})")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def write(self, name: str, message: str, options: str = "", ending: str = GUARDED) -> None:
        (self.path / name).parent.mkdir(exist_ok=True)
        if "/" in name:
            (self.path / name).with_name("__init__.py").touch()
        (self.path / name).write_text(fill(STEPS, message=message, options=options, ending=ending))

    def python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-B", *arguments],
            cwd=self.path,
            env=self.env,
            capture_output=True,
            text=True,
            timeout=4 * WAIT_TIMEOUT_S,
            check=False,
        )

    def cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return self.python("-m", "tiercluster", *arguments)

    def computed(self, *arguments: str) -> list[str]:
        done = self.python(*arguments)
        assert done.returncode == 0, done.stderr
        return re.findall(r"computing (\w+)", done.stdout)

    def paste(self, text: str) -> str:
        """Run the first `keep` command in a text, and return its output."""
        done = self.cli(*shlex.split(re.findall(r"tiercluster (keep .*)", text)[0]))
        assert done.returncode == 0, done.stderr
        return done.stdout
