"""The threads of the load generator."""

import sys

from tests.harness.process import WAIT_TIMEOUT_S, environment, output_of

INTERRUPTED_TWICE = """
import signal, threading
from contextlib import nullcontext
from tiercluster.cli.lab.load import LoadClient, running

interrupted = threading.Event()

class Stuck(LoadClient):
    def steps(self):
        self.stopping.wait()
        while not interrupted.wait(0.2):  # Python misses a signal just before it waits for a lock
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        threading.Event().wait()

signal.signal(signal.SIGINT, signal.default_int_handler)
try:
    with running([Stuck()], nullcontext):
        signal.raise_signal(signal.SIGINT)
except KeyboardInterrupt:
    interrupted.set()
    print("interrupted")
"""


def test_a_second_ctrl_c_ends_the_program_although_a_call_hangs() -> None:
    command = [sys.executable, "-c", INTERRUPTED_TWICE]
    assert output_of(command, environment(), WAIT_TIMEOUT_S).strip() == "interrupted"
