"""The gateway against a real etcd: users, certificates, unreachable members."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.certificates import certify
from tests.harness.cluster import wait_until
from tests.harness.etcd import EtcdServer, needs_etcd
from tests.harness.ports import free_ports
from tiercluster.node.workers.etcd_gateway import EtcdClient, EtcdLocation
from tiercluster.tiermap.etcd import EtcdError, MapLog

pytestmark = needs_etcd
USER, PASSWORD = "root", "open sesame"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Secrets for an etcd that asks for a certificate, and for a user."""
    server, node = tmp_path / "server", tmp_path / "node"
    server.mkdir()
    node.mkdir()
    certify(server, "e1")
    certify(node, "n1", kind="O")  # with users, etcd wants none that has a common name
    (node / "ca.crt").write_bytes((server / "tls.crt").read_bytes())
    both = (server / "tls.crt").read_bytes() + (node / "tls.crt").read_bytes()
    (server / "ca.crt").write_bytes(
        both
    )  # etcd's gateway is a client of etcd, with its certificate
    (node / "username").write_text(USER)
    (node / "password").write_text(f"{PASSWORD}\n")
    return node


@pytest.fixture
def etcd(directory: Path) -> Iterator[EtcdServer]:
    own = directory.parent / "server"
    server = EtcdServer(
        own,
        "--client-cert-auth",
        "--trusted-ca-file",
        str(own / "ca.crt"),
        "--cert-file",
        str(own / "tls.crt"),
        "--key-file",
        str(own / "tls.key"),
        scheme="https",
    )
    yield server
    server.kill()


def succeeds(action: Callable[[], Any]) -> bool:
    try:
        action()
    except EtcdError:
        return False
    return True


@pytest.mark.slow
def test_a_node_authenticates_to_etcd_with_certificate_and_password(
    etcd: EtcdServer, directory: Path
) -> None:
    place = EtcdLocation((f"127.0.0.1:{free_ports(1)[0]}", etcd.address), "app/one")
    (directory / "username").rename(directory / "later")
    gateway = EtcdClient(place, directory)
    wait_until(lambda: succeeds(gateway.check), "the member that is there is found")
    for path, body in (
        ("user/add", {"name": USER, "password": PASSWORD}),
        ("role/add", {"name": "root"}),
        ("user/grant", {"user": USER, "role": "root"}),
        ("enable", {}),
    ):
        gateway.call(f"/v3/auth/{path}", body)
    with pytest.raises(EtcdError, match="permission denied"):
        gateway.check()
    (directory / "later").rename(directory / "username")
    log = MapLog("app/one", "n1", gateway.call)
    wait_until(lambda: succeeds(log.read), "it gives its name and password now")
    assert gateway.poll_watch()
    log.append("a", [])
    wait_until(gateway.poll_watch, "the watch fires")
    gateway.close()
