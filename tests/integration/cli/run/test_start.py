"""One node: its settings reach it, its ready line is one line."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.integration.cli.conftest import Run
from tiercluster.cli.run import start
from tiercluster.node.settings import NodeSettings
from tiercluster.tiermap.raft import lock_directory


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """`start` writes to its default data directory."""
    monkeypatch.chdir(tmp_path_factory.mktemp("cwd"))


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[NodeSettings]:
    """Records the settings of each node instead of starting it."""
    seen: list[NodeSettings] = []

    def run_node(settings: NodeSettings, announce: Callable[[bool], None]) -> int:
        seen.append(settings)
        with capture_logs():  # a real node has sent its log to stderr by now
            announce(settings.has_vote)
        return 0

    monkeypatch.setattr(start, "run_node", run_node)
    monkeypatch.setattr(start, "port_problem", lambda _: "")
    return seen


def test_ready_is_one_line_with_id_and_addresses(run: Run, started: list[NodeSettings]) -> None:
    ran = run("start", "--id", "n2", "--listen", "127.0.0.1:7702", "--http", "127.0.0.1:7902")
    line = (
        "ready id=n2 listen=127.0.0.1:7702 advertise=127.0.0.1:7702 raft=127.0.0.1:7802 "
        "http=127.0.0.1:7902\n"
    )
    assert (ran.code, ran.out, ran.err) == (0, line, "")


def test_the_host_is_the_name_of_the_machine_unless_it_is_given(
    run: Run, started: list[NodeSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "Zoë's laptop.local")
    run("start")
    run("start", "--host", "h1", "--zone", "eu-1a")
    assert [(s.host, s.zone) for s in started] == [("Zo--s-laptop.local", ""), ("h1", "eu-1a")]


@pytest.mark.parametrize("node_id", ["_n1", ".n1", "nö1", "n" * 65])
def test_an_id_that_the_tier_map_cannot_store_is_refused_before_the_node_starts(
    run: Run, started: list[NodeSettings], node_id: str
) -> None:
    ran = run("start", "--id", node_id)
    assert (ran.code, started) == (2, [])
    assert "is not a node id" in ran.err


def test_a_non_voter_has_no_raft_address(run: Run, started: list[NodeSettings]) -> None:
    out = run("start", "--id", "n9", "--join", "127.0.0.1:7701").out
    assert out == "ready id=n9 listen=127.0.0.1:7701 advertise=127.0.0.1:7701 raft=- http=-\n"


def test_a_promoted_non_voter_shows_its_raft_address(
    run: Run, started: list[NodeSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "run_node", lambda _, announce: announce(True) or 0)
    assert " raft=127.0.0.1:7801 " in run("start", "--id", "n9", "--join", "127.0.0.1:7709").out


def test_a_map_on_etcd_takes_the_place_of_raft(
    run: Run, started: list[NodeSettings], tmp_path: Path
) -> None:
    assert "raft=- " in run("start", "--map", "etcd://localhost,[::1]:2380/app/one").out
    assert started[0].raft_address == "etcd"
    far = run("start", "--map", "etcd://10.0.0.1:2379/app")
    assert far.code == 6
    assert "the connection to etcd at 10.0.0.1:2379 is not encrypted" in far.err
    assert run("start", "--map", "etcd://10.0.0.1:2379/app", "--insecure").code == 0
    empty = run("start", "--map", "etcd://10.0.0.1:2379/app", "--map-secrets", str(tmp_path))
    assert (empty.code, "has neither ca.crt" in empty.err) == (2, True)


def test_every_flag_reaches_the_node(run: Run, started: list[NodeSettings], tmp_path: Path) -> None:
    run("keygen", "--out", str(keys := tmp_path / "keys"))
    ran = run(
        "start",
        "--id",
        "n1",
        "--listen",
        "10.0.0.1:7701",
        "--raft",
        "10.0.0.1:7801",
        "--peer",
        "n2=10.0.0.2:7801",
        "--peer",
        "n3=10.0.0.3:7801",
        "--data",
        str(tmp_path),
        "--hot",
        "1GiB",
        "--warm",
        "2GiB",
        "--cold",
        "3GiB",
        "--http",
        "127.0.0.1:7901",
        "--weight",
        "2",
        "--cluster-name",
        "prod",
        "--credentials",
        str(keys),
        "--allow-faults",
    )
    assert ran.code == 0
    [settings] = started
    assert settings.peers == (("n2", "10.0.0.2:7801"), ("n3", "10.0.0.3:7801"))
    tiers = (settings.hot, settings.warm, settings.cold)
    assert [tier.capacity_bytes >> 30 for tier in tiers] == [1, 2, 3]
    assert (settings.data, settings.credentials) == (tmp_path, keys)
    assert (settings.weight, settings.cluster) == (2.0, "prod")
    assert settings.allow_faults
    assert not settings.insecure


def test_an_open_address_without_keys_needs_insecure(run: Run, started: list[NodeSettings]) -> None:
    assert run("start", "--listen", "10.0.0.1:7701").code == 6
    assert run("start", "--listen", "10.0.0.1:7701", "--insecure").code == 0
    assert len(started) == 1


def test_an_open_direct_port_needs_keys_too(run: Run, started: list[NodeSettings]) -> None:
    refused = run("start", "--direct", "0.0.0.0:7601")
    assert refused.code == 6
    assert "direct 0.0.0.0:7601" in refused.err
    assert run("start", "--direct", "127.0.0.1:7601").code == 0
    assert [settings.direct for settings in started] == ["127.0.0.1:7601"]


@pytest.mark.parametrize(
    ("direct", "why"), [("127.0.0.2:7601", "the same host"), ("127.0.0.1:7701", "are both")]
)
def test_a_direct_port_that_no_client_could_use_is_refused(
    run: Run, started: list[NodeSettings], direct: str, why: str
) -> None:
    refused = run("start", "--direct", direct)
    assert refused.code == 2
    assert why in refused.err


def test_a_node_that_listens_on_all_interfaces_says_where_others_connect_to(
    run: Run, started: list[NodeSettings]
) -> None:
    anywhere = ("start", "--listen", "0.0.0.0:7701", "--insecure")
    for arguments in (anywhere, (*anywhere, "--advertise", "[::]:7701")):
        refused = run(*arguments)
        assert refused.code == 2
        assert "add --advertise HOST:PORT" in refused.err
    assert "advertise=n1.cache:17701" in run(*anywhere, "--advertise", "n1.cache:17701").out
    [settings] = started
    assert (settings.address, settings.raft_address) == ("n1.cache:17701", "n1.cache:7801")


def test_a_port_in_use_is_reported_before_anything_is_started(run: Run, tmp_path: Path) -> None:
    with socket.socket() as squatter:
        squatter.bind(("127.0.0.1", 0))
        squatter.listen()
        where = f"127.0.0.1:{squatter.getsockname()[1]}"
        ran = run("start", "--listen", where, "--raft", "127.0.0.1:1", "--data", str(tmp_path))
    assert ran.code == 1
    assert ran.err == f"error: --listen {where}: address already in use; is another node running?\n"


@pytest.mark.slow
def test_a_second_node_on_the_same_data_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(start, "port_problem", lambda _: "")
    held = lock_directory(tmp_path)
    try:
        ran = run("start", "--data", str(tmp_path))
    finally:
        os.close(held)
    assert (ran.code, ran.out) == (1, "")
    assert "another node is using" in ran.err


def test_an_unusable_data_directory_is_not_blamed_on_another_node(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def flock(descriptor: int, operation: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(start, "port_problem", lambda _: "")
    monkeypatch.setattr("fcntl.flock", flock)
    ran = run("start", "--data", str(tmp_path))
    assert ran.code == 1
    assert "cannot use --data" in ran.err
    assert "No locks available" in ran.err


@pytest.mark.parametrize("flags", [(), ("--join=a:1", "--peer=n2=b:2")])
def test_a_node_that_starts_as_a_voter_cannot_decline_to_vote(
    run: Run, flags: tuple[str, ...]
) -> None:
    ran = run("start", "--no-vote", *flags)
    assert (ran.code, "--no-vote requires --join" in ran.err) == (2, True)
