"""The archives of releases, and a node that runs on the data of one."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from tests.harness.process import WAIT_TIMEOUT_S
from tiercluster.common.interpreter import python_command
from tiercluster.testing.nodes import Nodes

HERE = Path(__file__).parent
NAME = "local"  # of the node and of its cluster, in all archives
MAIN = "from tiercluster.cli.main import main; main()"


def version_of(archive: str) -> str:
    """Return ``0.1.0`` for ``node-0.1.0+25bbd2de.tar.gz``. Two releases had that version."""
    match = re.fullmatch(r"[a-z]+-(\d+\.\d+\.\d+)\D.*", archive)
    assert match, archive
    return match[1]


@contextmanager
def node_on(data: Path, prelude: str = "") -> Iterator[str]:
    """Run a node, yield its address, and stop it cleanly. ``prelude``: code that it runs first."""
    flags = [f"--id={NAME}", f"--cluster-name={NAME}", f"--data={data}", "--cold=64MiB"]
    with closing(Nodes(data.parent, 1, flags, python_command("-c", prelude + MAIN))) as nodes:
        nodes.launch("n1")
        nodes.wait_ready("n1")
        yield f"{nodes.host('n1')}:{nodes.ports['n1'].client}"
        nodes.processes["n1"].send(signal.SIGTERM)
        assert nodes.processes["n1"].wait(WAIT_TIMEOUT_S) == 0
