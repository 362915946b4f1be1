"""The commands on the installation page install tiercluster, and remove all that it has created."""

from __future__ import annotations

import re
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests import ROOT
from tests.harness.pages import left_to
from tests.harness.process import environment, output_of
from tiercluster.common.launcher import Process, spawn
from tiercluster.common.ports import HOST, reserved_ports
from tiercluster.testing.processes import wait_ready

pytestmark = [pytest.mark.slow, pytest.mark.linux]

INSTALL_TIMEOUT_S = 900
PROGRAM = """
import argparse, os, pathlib, tiercluster

for cache in (tiercluster.local(), tiercluster.local("~/reports")):

    @cache.cached
    def needs_hashes_and_secrets(path):
        return argparse.ArgumentTypeError(len(path.read_bytes() + os.environb[b"DB_PASSWORD"]))

    needs_hashes_and_secrets(pathlib.Path("data.csv"))
"""


def files_in(directory: Path) -> set[str]:
    """Return the files and links below a directory, and the folders named after tiercluster."""
    return {
        str(path.relative_to(directory))
        for path in directory.rglob("*")
        if not path.is_dir() or "tiercluster" in path.name
    }


def test_uninstalling_leaves_nothing_behind(tmp_path: Path) -> None:
    blocks = left_to("test_uninstalling_leaves_nothing_behind")
    install, extras, check_version, version, upgrade, *removals = blocks
    clone = tmp_path / "clone"
    project = tmp_path / "project"
    home = tmp_path / "home"
    project.mkdir()
    home.mkdir()
    (project / "program.py").write_text(PROGRAM)
    (project / "data.csv").write_bytes(bytes(2**21))  # early, as a new file's hash is not stored

    # `git pull` needs a branch to follow, which this checkout may lack. pip keeps the real home
    # directory, which may hold the address of its package index.
    make_clone = f"git clone {ROOT} origin; git -C origin checkout -B main; git clone origin clone"
    commands = f"{make_clone}; cd clone\n{install}{extras}{upgrade}{check_version}"
    env = environment(PYTHONPATH="")
    assert output_of(["bash", "-ec", commands], env, INSTALL_TIMEOUT_S, tmp_path).endswith(version)

    env |= {"HOME": str(home), "XDG_CACHE_HOME": "", "XDG_STATE_HOME": "", "DB_PASSWORD": "hunter2"}
    env["PATH"] = "/usr/bin:/bin"  # pip runs rustc if it finds it, and rustup then writes to HOME

    def in_home(commands: str) -> list[str]:
        return ["bash", "-ec", f". {clone}/venv/bin/activate; cd ~\n{commands}"]

    def run(commands: str) -> str:
        return output_of(in_home(commands), env, INSTALL_TIMEOUT_S)

    run("tiercluster keygen")
    with reserved_ports((0, 100)) as port:
        options = f"--listen {HOST}:{port} --credentials tiercluster-credentials"
        start = f"exec tiercluster start {options}"
        node = Process(tmp_path / "node", partial(spawn, in_home(start), env))
        try:
            wait_ready([node])
            run(f"cd {project}; python program.py")
        finally:
            node.kill()

    created = {re.sub(r"-\d+$", "-UID", name) for name in files_in(home)}
    assert created >= {
        ".cache/tiercluster-UID",
        ".cache/tiercluster-file-hashes-UID",
        ".local/state/tiercluster/hmac_key",
        "reports/tiercluster-UID",
        "tiercluster-data",
    }

    run("".join(removals).replace("/var/tmp", "~/var/tmp"))  # not this machine's real /var/tmp
    assert files_in(home) == set()
    assert not [*(clone / "venv").rglob("tiercluster*")]


def test_removing_the_service_undoes_the_deployment_guide(tmp_path: Path) -> None:
    """Both guides run below a temporary root, without systemd and without changing any user."""
    installation = left_to("test_systemd_starts_reloads_and_revives_a_node")[0]
    (removal,) = left_to("test_removing_the_service_undoes_the_deployment_guide")
    root = tmp_path / "root"
    for folder in ("usr/local/bin", "opt/tiercluster/bin", "var/lib/tiercluster"):
        (root / folder).mkdir(parents=True)
    true = shutil.which("true")
    assert true is not None
    (root / "opt/tiercluster/bin/pip").symlink_to(true)
    stubs = "python3() { :; }; systemctl() { :; }; systemd-sysusers() { :; }; userdel() { :; }"

    def run(commands: str) -> None:
        below_root = re.sub(r"(?<![\w.-])/", f"{root}/", commands)
        subprocess.run(["bash", "-ec", f"{stubs}\n{below_root}"], cwd=ROOT, check=True)

    run(installation)
    assert "etc/systemd/system/tiercluster.service" in files_in(root)
    run(removal)
    assert files_in(root) == set()
