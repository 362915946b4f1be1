"""Ways to use a local cache: from the test, from another program, and from the command line."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from click.testing import CliRunner

import tiercluster
from tiercluster import Client
from tiercluster.cli.main import cli
from tiercluster.operations.local_directory import LocalDirectory

from .process import WAIT_TIMEOUT_S, environment


def local(place: Path, **options: Any) -> Client:
    return tiercluster.local(place, **{"timeout": WAIT_TIMEOUT_S} | options)


def store_in(place: Path) -> Path:
    return LocalDirectory(place).path / "store"


def wait_until(condition: Callable[[], object]) -> None:
    until = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.02)


@contextmanager
def program(code: str, place: Path, **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a script in which ``place`` is defined, and kill it at the end of the block."""
    script = f"import os, sys, tiercluster\nplace = {str(place)!r}\n{code}"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(
        [sys.executable, "-c", script], env=environment(), **pipes, **options
    ) as p:
        try:
            yield p
        finally:
            p.kill()


def said(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def command(*words: object) -> tuple[int, str]:
    result = CliRunner().invoke(cli, list(map(str, words)))
    return result.exit_code, result.output
