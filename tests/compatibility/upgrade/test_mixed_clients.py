"""Clients of this and the previous release share cached functions, on a node of either release."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.request
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.harness.process import WAIT_TIMEOUT_S

from .previous import CURRENT, PYTHON, Installation, MixedCluster, install_previous

pytestmark = pytest.mark.alone

MODULE = """
import logging
import random

import tiercluster

cache = tiercluster.connect()


@cache.cached
def sample(seed):
    logging.getLogger("shop").error("computing")
    return random.Random(seed).randbytes(6_000_000)  # large enough for a local copy


@cache.batched
def lengths(texts):
    logging.getLogger("shop").error("computing")
    return [len(text) for text in texts]
"""
CALL = """
import random, shop
assert shop.sample({0}) == random.Random({0}).randbytes(6_000_000)
assert shop.lengths(["a" * {0}, "b" * {0}]) == [{0}, {0}]
"""
INVALIDATE = "import shop; shop.sample.invalidate({0}); shop.lengths.invalidate(['a' * {0}])"


@dataclass
class Developer:
    """Runs the project's code with one release, and has a home directory of its own."""

    release: Installation
    project: Path
    addresses: str
    credentials: Path | None = None

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        home = self.project.parent / f"home-{self.release.version}"
        home.mkdir(exist_ok=True)
        env = self.release.environment(
            HOME=str(home), XDG_CACHE_HOME=str(home), TIERCLUSTER_CLUSTER=self.addresses
        )
        if self.credentials:
            env["TIERCLUSTER_CREDENTIALS"] = str(self.credentials)
        env["PYTHONPATH"] += f":{self.project}"
        return subprocess.run(
            [*PYTHON, *arguments],
            cwd=self.project,
            env=env,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )

    def succeed(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        done = self.run(*arguments)
        assert done.returncode == 0, done.stderr
        return done

    def count_computations(self, number: int) -> int:
        """Call both functions, check their results, and return how many of them have run."""
        lines = self.succeed("-c", CALL.format(number)).stderr.splitlines()
        return sum(line.startswith("computing") for line in lines)


def create_project(parent: Path) -> Path:
    project = parent / "project"
    project.mkdir()
    (project / "pyproject.toml").write_text('[project]\nname = "shop"\n')
    (project / "shop.py").write_text(MODULE)
    return project


def test_old_nodes_and_clients_accept_new_credentials(tmp_path: Path) -> None:
    previous = install_previous(tmp_path / "previous")
    project = create_project(tmp_path)
    keys = tmp_path / "keys"
    env = {"TIERCLUSTER_CREDENTIALS": str(keys)}
    cluster = MixedCluster(tmp_path, previous, nodes=1, sizes={"cold": "512MiB"}, env=env)
    assert cluster.cli("keygen", "--out", str(keys), "--client", "web").code == 0

    with cluster:
        old = Developer(previous, project, cluster.addresses, keys)
        new = Developer(CURRENT, project, cluster.addresses, keys)
        assert [old.count_computations(1), new.count_computations(1)] == [2, 0]
        assert [new.count_computations(2), old.count_computations(2)] == [2, 0]


@pytest.mark.parametrize("is_node_upgraded", [False, True])
def test_old_and_new_clients_share_results(tmp_path: Path, is_node_upgraded: bool) -> None:
    previous = install_previous(tmp_path / "previous")
    project = create_project(tmp_path)

    node_release = CURRENT if is_node_upgraded else previous
    with MixedCluster(tmp_path, node_release, nodes=1, sizes={"cold": "512MiB"}) as cluster:
        old = Developer(previous, project, cluster.addresses)
        new = Developer(CURRENT, project, cluster.addresses)

        # Each gets the other's results.
        assert [old.count_computations(1), new.count_computations(1)] == [2, 0]
        assert [new.count_computations(2), old.count_computations(2)] == [2, 0]

        # A change that the new client keeps applies to the old client's results, too.
        (project / "shop.py").write_text(MODULE.replace('"computing"', '"computing now"'))
        report = new.run("-m", "tiercluster", "outdated", "shop").stdout
        (keep_arguments,) = re.findall(r"tiercluster (keep .*)", report)
        new.succeed("-m", "tiercluster", *keep_arguments.split())
        assert new.count_computations(1) == 0

        # The old client follows the kept change too, and each sees the other's invalidations.
        old.succeed("-c", INVALIDATE.format(1))
        assert new.count_computations(1) == 2
        assert old.count_computations(2) == 0
        new.succeed("-c", INVALIDATE.format(2))
        assert old.count_computations(2) == 2

        # The old command and the node's dashboard can read the catalog with its new notes.
        listed = json.loads(old.succeed("-m", "tiercluster", "functions", "--json").stdout)
        assert len(listed["functions"]) == 2
        with urllib.request.urlopen(f"{cluster.dashboard_url()}/functions.json") as response:
            assert "shop.sample" in response.read().decode()

        old.succeed("-c", "import shop; shop.sample.clear(); shop.lengths.clear()")
        assert new.count_computations(2) == 2


WITH_AN_IMPORT = """
import tiercluster

cache = tiercluster.connect()


@cache.cached
def f(x):
    if x:
        import extra
    return extra.N, "old"
"""


def test_a_change_that_the_previous_release_has_kept_stays_in_force(tmp_path: Path) -> None:
    previous = install_previous(tmp_path / "previous")
    project = create_project(tmp_path)
    (project / "extra.py").write_text("N = 1")
    (project / "shop.py").write_text(WITH_AN_IMPORT)
    call = ("-c", "import shop; print(shop.f(1)[1])")

    with MixedCluster(tmp_path, CURRENT, nodes=1, sizes={"cold": "512MiB"}) as cluster:
        old = Developer(previous, project, cluster.addresses)
        new = Developer(CURRENT, project, cluster.addresses)
        old.succeed(*call)
        (project / "shop.py").write_text(
            WITH_AN_IMPORT.replace("old", "newer").replace("x)", "y)").replace("x:", "y:")
        )
        report = old.run("-m", "tiercluster", "outdated", "shop").stdout
        (keep_arguments,) = re.findall(r"tiercluster (keep .*)", report)
        old.succeed("-m", "tiercluster", *keep_arguments.split())
        assert new.succeed(*call).stdout == "old\n"

        (name,) = re.findall(r"shop\.f:\w+", new.succeed("-m", "tiercluster", "functions").stdout)
        new.succeed("-m", "tiercluster", "keep", "--undo", name)
        assert new.succeed(*call).stdout == "newer\n"
