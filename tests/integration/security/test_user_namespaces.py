"""In a user namespace, a private server never runs under the id that all outside users have."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.harness.process import WAIT_TIMEOUT_S, NodeProcess, environment
from tiercluster.cli.exit_codes import Code
from tiercluster.common.ports import reserved_ports
from tiercluster.testing.nodes import PROGRAM

pytestmark = [pytest.mark.root, pytest.mark.slow]

UNMAPPED = ("unshare", "--user")
AS_NOBODY = (*UNMAPPED, "--map-user=65534", "--map-group=65534")
AS_SOMEBODY = (*UNMAPPED, "--map-user=1000", "--map-group=1000")
OFFSETS = (0, 100, 200)


@pytest.mark.parametrize(("launcher", "server"), [(AS_NOBODY, "start"), (UNMAPPED, "gateway")])
def test_a_private_server_refuses_to_start_as_nobody(
    tmp_path: Path, launcher: tuple[str, ...], server: str
) -> None:
    with reserved_ports(OFFSETS) as port:
        done = subprocess.run(
            [*launcher, *PROGRAM, server, f"--listen=127.0.0.1:{port + 100}"],
            cwd=tmp_path,
            env=environment(HOME=str(tmp_path)),
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
    assert done.returncode == Code.REFUSED
    assert "runs as user 65534 in a user namespace" in done.stderr


def test_a_node_with_an_id_of_its_own_serves_its_user_outside(tmp_path: Path) -> None:
    with reserved_ports(OFFSETS) as port:
        address = f"127.0.0.1:{port + 100}"
        flags = [f"--listen={address}", f"--data={tmp_path / 'data'}", "--cold=64MiB"]
        command = [*AS_SOMEBODY, *PROGRAM, "start", *flags]
        node = NodeProcess(command, tmp_path / "node", environment())
        try:
            node.wait_ready()
            write = [*PROGRAM, "set", "k", "v", f"--cluster={address}"]
            subprocess.run(write, env=environment(), timeout=WAIT_TIMEOUT_S, check=True)
        finally:
            node.kill()
