"""Directories of credentials are enough to share a model, to back it up and to restore it."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.harness.cluster import with_keys
from tests.harness.pages import left_to

from .archive_machines import Machine

JOB = """
import tiercluster
cache = tiercluster.connect(timeout=60)

class Model:
    def __init__(self, slope): self.slope = slope

@cache.cached
def fit(slope):
    print("fitting")
    return Model(slope)

assert fit(3).slope == 3
"""


def test_a_second_user_gets_a_model_before_and_after_a_restore(tmp_path: Path) -> None:
    add_colleague, *_ = left_to("test_a_second_user_gets_a_model_before_and_after_a_restore")
    operator, web, ada = (Machine(tmp_path / name) for name in ("operator", "web", "ada"))

    with with_keys(tmp_path, nodes=1) as cluster:
        credentials = operator.checkout / "credentials"
        credentials.symlink_to(tmp_path / "keys")
        operator.run(add_colleague)
        for machine in (web, ada):
            copy = machine.checkout / "credentials"
            shutil.copytree(credentials / "clients" / machine.home.name, copy)
            (machine.checkout / "job.py").write_text(JOB)
        env = {"TIERCLUSTER_CLUSTER": cluster.address(), "TIERCLUSTER_CREDENTIALS": "credentials"}

        assert web.run("python job.py", **env).stdout == "fitting\n"
        assert ada.run("python job.py", **env).stdout == ""

        operator.run("tiercluster export backup.zip && tiercluster clear --all --yes", **env)
        assert "imported: 1," in operator.run("tiercluster import backup.zip", **env).stderr
        assert ada.run("python job.py", **env).stdout == ""

        # A directory from before the secret was part of it.
        (ada.checkout / "credentials/hmac_key").unlink()
        without_secret = ada.run("python job.py", **env)
        assert without_secret.stdout == "fitting\n"
        assert "tiercluster keygen --client NAME" in without_secret.stderr
        assert "version" not in without_secret.stderr
