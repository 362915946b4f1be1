"""Tries distributions in clean environments: `python tests/gates/smoke.py dist/*`.

Each file gets a new virtual environment of the Python that runs this script, outside the checkout
and with no extras. The script then runs itself there with `--installed`, so it imports only the
standard library and the installed package.
"""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import urllib.request
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[2] / "tiercluster"
PROGRAM = Path(sys.executable).with_name("tiercluster")
WAIT_TIMEOUT_S = 60
PORT = 13701  # of n1; `tiercluster dev` has HTTP 200 above it


def install_and_try(distribution: Path) -> None:
    print(f"{distribution.name} on Python {platform.python_version()}", flush=True)
    env = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "TIERCLUSTER"))}
    env["TIERCLUSTER_CACHED"] = "strict"
    with tempfile.TemporaryDirectory(prefix="tiercluster-smoke-") as directory:
        venv.create(directory, symlinks=True)
        python = Path(directory, "bin", "python")
        pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check"]
        for command in (
            [*pip, "install", "--quiet", "--no-compile", distribution],
            [python, "-I", Path(__file__).resolve(), "--installed"],
        ):
            if subprocess.run(command, cwd=directory, env=env, check=False).returncode:
                raise SystemExit(f"{distribution.name} failed")


def try_installed() -> None:
    for check in (the_files_are_those_of_the_source, the_command_runs, local_caches_a_function):
        check()
        passed(check.__name__)
    with cluster_of_three():
        for check in (
            values_survive_a_drain,
            the_dashboard_is_served,
        ):
            check()
            passed(check.__name__)


def passed(name: str) -> None:
    print(f"  ok: {name.replace('_', ' ')}", flush=True)


def the_files_are_those_of_the_source() -> None:
    import tiercluster

    installed = Path(tiercluster.__file__).resolve().parent
    assert installed.is_relative_to(Path(sys.prefix).resolve()), installed
    tracked = output_of("git", "-C", SOURCE, "ls-files").splitlines()
    files = [f for f in installed.rglob("*") if f.is_file() and f.parent.name != "__pycache__"]
    differences = {*tracked} ^ {str(file.relative_to(installed)) for file in files}
    assert not differences, f"missing or stray: {sorted(differences)}"


def the_command_runs() -> None:
    assert importlib.metadata.version("tiercluster") in output_of(PROGRAM, "--version").split()


def local_caches_a_function() -> None:
    import tiercluster

    with tiercluster.local("local", size="256MiB") as cache:

        @cache.cached(ttl=600)
        def random_bytes(count: int) -> bytes:
            return os.urandom(count)

        assert random_bytes(2**20) == random_bytes(2**20)


@contextmanager
def cluster_of_three() -> Iterator[None]:
    command = [PROGRAM, "dev", "--port", str(PORT)]
    with (
        tempfile.TemporaryFile("w+") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as dev,
    ):
        try:
            is_ready = dev.stdout.readline().startswith("ready")
            log.seek(0)
            assert is_ready, log.read()
            yield
        finally:
            dev.terminate()


def values_survive_a_drain() -> None:
    from tiercluster import Client

    where = "--cluster", f"127.0.0.1:{PORT}"
    values = {f"key:{number}": {"number": number} for number in range(100)}
    with Client(where[1], timeout=WAIT_TIMEOUT_S) as cache:
        assert all(cache.set(key, value) for key, value in values.items())
        output_of(PROGRAM, "tier", "drain", "n2/hot", "--wait", *where)
        states = {tier.ref: tier.state for tier in cache.tiers()}
        assert states["n2/hot"] == "DRAINED", states
        assert {key: cache.get(key) for key in values} == values


def the_dashboard_is_served() -> None:
    """Follow the references from the HTML to its scripts and styles, and on to their imports."""
    seen = set()
    waiting = {""}
    while waiting:
        seen.add(name := waiting.pop())
        waiting |= {*re.findall(r'"(?:\./)?(\w+\.(?:js|css|svg))"', fetched(name))} - seen
    assert {Path(name).suffix for name in seen} == {"", ".js", ".css", ".svg"}, seen
    assert len(json.loads(fetched("cluster.json"))["nodes"]) == 3


def fetched(name: str) -> str:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(
        f"http://127.0.0.1:{PORT + 200}/{name}", timeout=WAIT_TIMEOUT_S
    ) as answer:
        return answer.read().decode()


def output_of(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--installed"]:
            try_installed()
        case [] | ["-h" | "--help"]:
            raise SystemExit(__doc__)
        case files:
            for file in files:
                install_and_try(Path(file).resolve())
