"""A token that `keygen` has just printed works on a running server, with exactly its rights."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from tests.harness.cluster import wait_until, with_keys
from tiercluster.errors import AccessDenied, Unauthorized


def test_a_new_token_works_at_once_and_changes_nothing_else(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    with with_keys(tmp_path, nodes=1) as cluster:

        def token(*flags: str, out: Path = keys) -> str:
            return cluster.cli("keygen", "--out", str(out), "--token", *flags).out.strip()

        web = token("--client=web")
        shutil.rmtree(keys / "clients/web")  # a revocation, which takes effect on a reload

        with cluster.client(credentials=token("--client=ada", "--write=ada")) as ada:
            assert ada.namespaced("ada").set("large", bytes(3_000_000))
            with pytest.raises(AccessDenied):
                ada.get("key")
        with cluster.client(credentials=web) as client:
            assert client.set("key", 1)

        # A token from a copy of the directory works once the node has its public key.
        copy = shutil.copytree(keys, tmp_path / "copy")
        bob = token("--client=bob", out=copy)
        refused = cluster.cli("ping", "--credentials", bob)
        assert "ask the operator to add" in refused.err
        (keys / "clients/bob").mkdir()
        shutil.copy(copy / "clients/bob/client.key", keys / "clients/bob")
        assert cluster.cli("ping", "--credentials", bob).code == 0

        cluster.processes["n1"].send(signal.SIGHUP)
        wait_until(lambda: "keys_renewed" in cluster.log("n1"), "the reload")
        with cluster.client(credentials=web) as client, pytest.raises(Unauthorized):
            client.get("key")
