"""redis-py's own tests against our Redis port: `python -m tests.redis_suite [pytest arguments]`.

Takes the tests from the source distribution of the redis-py that is installed, and what they need,
from PyPI. `left_out` says which tests do not apply, and why. Takes a minute.
"""

from __future__ import annotations

import subprocess
import sys
import tarfile
import tempfile
from importlib.metadata import version
from pathlib import Path

from tests.harness.forked import PROGRAM
from tests.harness.ports import free_ports
from tests.harness.process import NodeProcess, environment

ROOT = Path(__file__).parents[2]
NEEDED = ("pytest-asyncio", "pytest-timeout", "PyJWT", "packaging", "numpy")
FILES = (
    "test_commands.py",
    "test_pipeline.py",
    "test_encoding.py",
    "test_lock.py",
    "test_scripting.py",
    "test_cache.py::TestCache",
)
SECONDS = 20  # for one test


def fetch(folder: Path) -> Path:
    """The unpacked tests, beside the modules that they need."""
    pip = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"]
    source = f"redis=={version('redis')}"
    subprocess.run(
        [*pip, "download", "--no-deps", "--no-binary", "redis", "--dest", str(folder), source],
        check=True,
    )
    subprocess.run([*pip, "install", "--target", str(folder / "modules"), *NEEDED], check=True)
    (archive,) = folder.glob("redis-*.tar.gz")
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)  # from Python 3.11.4
        packed.extractall(folder)
    (unpacked,) = (path for path in folder.glob("redis-*") if path.is_dir())
    suite = folder / "suite"  # without redis-py's sources, so that the installed one is tested
    suite.mkdir()
    (unpacked / "tests").rename(suite / "tests")
    return suite


def main() -> int:
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        suite = fetch(folder)
        client, raft, port = free_ports(3)
        command = [*PROGRAM, "start", "--data", str(folder / "data")]
        command += ["--listen", f"127.0.0.1:{client}", "--raft", f"127.0.0.1:{raft}"]
        plain = environment(TIERCLUSTER_REDIS_CLUSTER_ENABLED="false")  # or they wait for six nodes
        node = NodeProcess([*command, "--redis", f"127.0.0.1:{port}"], folder / "n1", plain)
        try:
            node.wait_ready()
            arguments = sys.argv[1:] or ["-q", *(f"tests/{name}" for name in FILES)]
            url = f"redis://127.0.0.1:{port}/0"
            path = f"{folder / 'modules'}:{ROOT / 'tests' / 'redis_suite'}"
            return subprocess.run(
                [
                    sys.executable,
                    "-m",
                    "pytest",
                    "-p",
                    "left_out",
                    "-p",
                    "no:cacheprovider",
                    "--redis-url",
                    url,
                    "--timeout",
                    str(SECONDS),
                    "--tb=line",
                    "--disable-warnings",  # hundreds, about their own marks
                    *arguments,
                ],
                cwd=suite,
                env=environment(PYTHONPATH=path),
                check=False,
            ).returncode
        finally:
            node.stop()


if __name__ == "__main__":
    sys.exit(main())
