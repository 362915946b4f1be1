"""A secret key appears only in its own file: never in a log, error, output, `ps` or repr."""

from __future__ import annotations

import signal
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from click.testing import CliRunner
from zmq.utils import z85

from tests.harness.cluster import ClusterUnderTest, wait_until, with_keys
from tests.harness.forked import PROGRAM
from tiercluster.cli.main import cli
from tiercluster.client.admin import Admin
from tiercluster.cluster.net.curve_keys import load_client_keys, read_pair
from tiercluster.cluster.seeds import parse_nodes
from tiercluster.errors import Unauthorized
from tiercluster.node.access.security import load_node_keys
from tiercluster.node.common.messages import UseKeys
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.logs import log_to_stderr
from tiercluster.node.workers.raft_groups import raft_keys_of
from tiercluster.operations.options import arguments_of_url
from tiercluster.tiermap import Drain, Tier

SECRET = "JTKVSB%%)wK0E.X)V>+}o?pNmC{O&4W4b!Ni{Lh6"  # of the documentation of Z85's own library


class Seen:
    """All output, by where it appeared."""

    def __init__(self) -> None:
        self.texts: dict[str, str] = {}

    def add(self, where: str, text: str | bytes) -> None:
        more = text if isinstance(text, str) else text.decode("latin-1")
        self.texts[where] = self.texts.get(where, "") + more

    def holding(self, secrets: list[bytes]) -> list[str]:
        forms = [form for secret in secrets for form in _forms(secret)]
        return [where for where, text in self.texts.items() if any(f in text for f in forms)]


def _forms(secret: bytes) -> list[str]:
    raw = z85.decode(secret)
    return [secret.decode(), repr(secret)[2:-1], raw.hex(), raw.decode("latin-1")]


def secrets_of(keys: Path) -> list[bytes]:
    return [read_pair(file)[1] for file in keys.rglob("*.key_secret")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    program = ("env", *PROGRAM)  # a new program: its environment and arguments can be looked at
    with with_keys(tmp_path_factory.mktemp("secrets"), nodes=1, program=program) as cluster:
        yield cluster


@pytest.fixture
def keys(cluster: ClusterUnderTest) -> Path:
    return cluster.directory / "keys"


def commands(keys: str, tmp_path: Path) -> list[tuple[str, ...]]:
    file = tmp_path / "node.toml"
    file.write_text(f'keys = "{keys}"\nhot = "12 parsecs"\nsecret_key = "{SECRET}"\n')
    fine = tmp_path / "fine.toml"
    fine.write_text(f'keys = "{keys}"\n')
    broken = tmp_path / "broken"
    broken.mkdir()
    (broken / "client.key_secret").write_text(f'secret-key = "{SECRET}"\n')
    (broken / "cluster.key").write_text(SECRET)
    return [
        ("status",),
        ("status", "--json"),
        ("tier", "list", "--json"),
        ("events",),
        ("doctor",),
        ("doctor", "--json"),
        ("locate", "k", "--json"),
        ("config", "check", str(file)),
        ("config", "check", str(file), "--json"),
        ("config", "check", str(fine)),
        ("config", "check", str(fine), "--json"),
        ("keygen", "--out", keys, "--json"),
        ("keygen", "--out", keys, "--node", "n7"),
        ("keygen", "--out", keys, "--rotate", "start"),
        ("keygen", "--out", keys, "--rotate", "start", "--json"),
        ("status", "--credentials", str(broken)),
        ("start", "--credentials", str(broken), "--id", "n1"),
        ("status", "--credentials", SECRET),
        ("start", "--credentials", SECRET),
        ("get", "k", "--credentials", SECRET),
        ("start", "--config", str(file)),
        ("status", "--cluster", f"user:{SECRET}@h:1"),
    ]


@pytest.mark.linux
def test_no_secret_is_shown_by_a_running_cluster_or_its_commands(
    cluster: ClusterUnderTest, keys: Path, tmp_path: Path
) -> None:
    seen, process = Seen(), cluster.processes["n1"]
    asked = commands(str(keys), tmp_path)
    env = {"TIERCLUSTER_CLUSTER": cluster.addresses, "TIERCLUSTER_CREDENTIALS": str(keys)}
    for command in asked:
        done = CliRunner().invoke(cli, command, env=env, prog_name="tiercluster")
        assert isinstance(done.exception, SystemExit | None)
        seen.add(" ".join(command).replace(SECRET, "SECRET"), done.output)
    process.send(signal.SIGHUP)
    wait_until(lambda: "keys_renewed" in cluster.log("n1"), "the keys are reloaded")
    other = keys / "nodes" / "n2.key"
    good = other.read_bytes()
    other.write_text(f'secret-key = "{SECRET}"')
    process.send(signal.SIGHUP)
    wait_until(lambda: "keys_not_renewed" in cluster.log("n1"), "a bad key is named")
    other.write_bytes(good)
    with cluster.client(credentials=keys / "clients" / "web") as client:
        seen.add("repr", repr(client))
    for name in ("cmdline", "environ"):
        seen.add(name, Path(f"/proc/{process.pid}/{name}").read_bytes())
    for page in ("metrics", "cluster.json"):
        where = f"http://127.0.0.1:{cluster.ports['n1'].http}/{page}"
        with urllib.request.urlopen(where) as answer:
            seen.add(page, answer.read())
    seen.add("log", cluster.log("n1"))
    seen.add("stdout", process.said())
    for file in cluster.data("n1").rglob("*"):
        if file.is_file():
            seen.add(str(file), file.read_bytes())
    secrets = secrets_of(keys)
    assert len(secrets) >= 12
    assert seen.holding([*secrets, SECRET.encode()]) == []
    assert len(seen.texts) > len(asked)


def test_the_keys_of_entries_are_listed_only_for_the_operator_and_never_over_http(
    cluster: ClusterUnderTest, keys: Path
) -> None:
    def fetch(page: str) -> str:
        with urllib.request.urlopen(f"http://127.0.0.1:{cluster.ports['n1'].http}/{page}") as got:
            return got.read().decode()

    web = keys / "clients" / "web"
    with cluster.client(credentials=web, namespace="logins") as client:
        client.set("4f9a-session", "alice")
        client.get("4f9a-session")
        client.cached(len)("4f9a-session")
    assert "4f9a-session" in cluster.cli("keys", "--big").out
    assert cluster.cli("keys", "--hot", "--credentials", str(web)).code == 6
    assert "logins" in cluster.cli("namespaces", "--credentials", str(web)).out
    wait_until(lambda: 'bytes{name="logins"}' in fetch("metrics"), "the namespace is shown")
    assert "logins" in fetch("usage.json")
    wait_until(lambda: "builtins.len" in fetch("functions.json"), "the catalog is read")
    assert "4f9a-session" not in "".join(
        map(fetch, ("metrics", "usage.json", "cluster.json", "functions.json"))
    )


def test_the_search_for_secrets_finds_each_form_of_a_secret(keys: Path) -> None:
    seen = Seen()
    secret = secrets_of(keys)[0]
    for form in _forms(secret):
        seen.add(form, f"...{form}...")
    assert len(seen.holding([secret])) == len(seen.texts)


def test_no_secret_is_in_the_repr_of_anything_that_holds_keys(keys: Path) -> None:
    seen = Seen()
    node = load_node_keys(keys, "n1")
    settings = NodeSettings(id="n1", peers=(("n2", "127.0.0.1:1"), ("n3", "127.0.0.1:2")))
    holders: tuple[Any, ...] = (
        node,
        node.own,
        UseKeys(node),
        node.for_links,
        node.own,
        node.server,
        raft_keys_of(node, settings.peers),
        load_client_keys(keys),
    )
    for holder in holders:
        seen.add(type(holder).__name__, repr(holder) + str(holder))
    assert seen.holding(secrets_of(keys)) == []


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_crash_in_a_worker_prints_no_local_variables(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def crash(secret: str) -> None:
        raise RuntimeError("the worker")

    before = structlog.get_config()
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    monkeypatch.setattr("tiercluster.node.workers.logs.TIMEOUT_S", 60.0)
    try:
        log_to_stderr()
        try:
            crash(SECRET)
        except RuntimeError as error:
            structlog.get_logger("t").critical("worker ended", exc_info=error)
    finally:
        structlog.configure(**before)
    shown = capsys.readouterr().err
    assert "the worker" in shown
    assert "in crash" in shown
    assert SECRET not in shown


@pytest.mark.parametrize(
    "url", [f"redis://:{SECRET}@h:1", f"tier://h:1/ns?password={SECRET}", f"tier://u:{SECRET}@h:1"]
)
def test_a_password_in_a_url_is_not_quoted(url: str) -> None:
    with pytest.raises(ValueError) as error:
        parse_nodes(arguments_of_url(url)["nodes"])
    assert SECRET not in str(error.value)


def test_the_key_of_an_application_reads_and_writes_and_administers_nothing(
    cluster: ClusterUnderTest, keys: Path
) -> None:
    web = keys / "clients" / "web"
    with cluster.client(credentials=web) as client:
        assert client.set("k", 1)
        assert client.get("k") == 1
        with Admin(cluster.addresses.split(","), credentials=web) as admin:
            drain = Drain(id="d", by="web", time=0.0, node="n1", tiers=(Tier.HOT,))
            for asked in (
                lambda: admin.propose(drain),
                lambda: admin.probe("n1", "cold"),
                lambda: admin.fault("n1", "cold", "eio", 0, 1.0),
            ):
                with pytest.raises(Unauthorized):
                    asked()
        assert client.get("k") == 1
    for command in (("tier", "drain", "n1/hot"), ("tier", "probe", "n1/cold")):
        refused = cluster.cli(*command, "--credentials", str(web))
        assert refused.code != 0
        assert "Traceback" not in refused.err
        assert "pass the operator's credentials" in refused.err, refused.err
