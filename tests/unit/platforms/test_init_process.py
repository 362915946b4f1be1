"""Running as process 1, in a PID namespace of its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.root

BELOW_INIT = """
import os, signal, time
from tiercluster.platforms.init_process import continue_below_init
continue_below_init()
"""


def run_as_process_1(program: str) -> int:
    command = ["unshare", "--pid", "--kill-child", "--mount-proc", sys.executable, "-c", program]
    return subprocess.run(command, check=False, timeout=60).returncode


def test_a_sigterm_ends_a_program_that_has_no_handler_yet() -> None:
    assert run_as_process_1(BELOW_INIT + "os.kill(1, signal.SIGTERM); time.sleep(10)") == 143


def test_orphans_are_collected_and_the_exit_code_is_kept() -> None:
    program = """
os.system("sleep 0.05 &")
while sum(map(str.isdigit, os.listdir("/proc"))) > 2:
    time.sleep(0.01)
raise SystemExit(7)
"""
    assert run_as_process_1(BELOW_INIT + program) == 7


@pytest.mark.parametrize(
    ("requests", "ending"),
    [(1, "os.kill(os.getpid(), 9)"), (40, "pass")],
    ids=["a killed worker", "a busy worker"],
)
def test_hashing_files_leaves_no_process_behind(requests: int, ending: str) -> None:
    program = f"""
import multiprocessing, os, tempfile
from tiercluster.memoize.inputs.file_hashes import hash_files

def work():
    for _ in range({requests}):
        with tempfile.NamedTemporaryFile() as file:
            assert hash_files({{file.name: os.stat(file.name)}})
    {ending}

worker = multiprocessing.get_context("fork").Process(target=work)
worker.start()
worker.join()
assert worker.exitcode <= 0
assert [name for name in os.listdir("/proc") if name.isdigit()] == ["1"]
"""
    assert run_as_process_1(program) == 0
