"""Each way of finding out who has opened a connection, on real sockets."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.users import OTHER, connection_of
from tiercluster.platforms import socket_owners
from tiercluster.platforms.socket_owners import Endpoint, Method, is_from_own_user

ON_LINUX = [socket_owners.ask_sock_diag, socket_owners.ask_proc] if sys.platform == "linux" else []
each_method = pytest.mark.parametrize("method", [*ON_LINUX, socket_owners.ask_psutil])


@contextmanager
def connected(server_host: str, client_host: str) -> Iterator[tuple[socket.socket, socket.socket]]:
    family = socket.AF_INET6 if ":" in server_host else socket.AF_INET
    with (
        socket.create_server((server_host, 0), family=family) as listener,
        socket.create_connection((client_host, listener.getsockname()[1])) as client,
        listener.accept()[0] as accepted,
    ):
        yield client, accepted


def ends(accepted: socket.socket) -> tuple[Endpoint, Endpoint]:
    return Endpoint.of(accepted.getpeername()), Endpoint.of(accepted.getsockname())


@each_method
@pytest.mark.parametrize(
    ("server_host", "client_host"),
    [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")],  # as Java does
)
def test_our_own_connection_is_recognized(
    method: Method, server_host: str, client_host: str
) -> None:
    with connected(server_host, client_host) as (client, accepted):
        assert method(*ends(accepted))
        client.shutdown(socket.SHUT_WR)  # as `echo PING | nc` does
        assert method(*ends(accepted))


@each_method
def test_a_closed_socket_is_nobodys(method: Method) -> None:
    with connected("127.0.0.1", "127.0.0.1") as (client, accepted):
        client.close()
        assert not method(*ends(accepted))


@each_method
def test_a_listener_is_not_mistaken_for_a_connection_from_its_port(method: Method) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert not method(Endpoint.of(listener.getsockname()), Endpoint.of(("127.0.0.1", 1)))


@pytest.mark.linux
@pytest.mark.parametrize("method", [socket_owners.ask_sock_diag, socket_owners.ask_proc])
@pytest.mark.parametrize(
    ("uid_map", "is_trusted"),
    [
        ("         0          0 4294967295\n", True),  # no namespace: the id is a real user's
        ("", False),  # `unshare -U`
        ("     65534       1000          1\n", False),
        ("0 1000 1\n1 100000 65536\n", False),  # rootless Podman
    ],
)
def test_our_id_is_not_trusted_if_unmapped_users_have_it_too(
    method: Method, uid_map: str, is_trusted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, text in (("_UID_MAP", uid_map), ("_OVERFLOW_UID", f"{os.geteuid()}\n")):
        (tmp_path / name).write_text(text)
        monkeypatch.setattr(socket_owners, name, tmp_path / name)
    uncached = socket_owners.id_of_unmapped_users.__wrapped__
    monkeypatch.setattr(socket_owners, "id_of_unmapped_users", uncached)

    with connected("127.0.0.1", "127.0.0.1") as (_, accepted):
        assert method(*ends(accepted)) == is_trusted


@pytest.mark.root
@each_method
def test_another_users_connection_is_told_from_ours(method: Method) -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        connection_of(OTHER, listener.getsockname()[1]),
        listener.accept()[0] as accepted,
    ):
        assert method(*ends(accepted)) is False
        assert is_from_own_user(accepted) is False
