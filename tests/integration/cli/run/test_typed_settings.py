"""Settings as people really type or save them mean the same as clean ones."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import environment
from tiercluster import connect
from tiercluster.cli.run.config import SETTINGS, ConfigError, load
from tiercluster.cluster.seeds import parse_nodes
from tiercluster.node.settings import NodeSettings
from tiercluster.operations.options import arguments_of_environment

DISKS = (Path("/mnt/a"), Path("/mnt/b"))
PEERS = (("n2", "b:7801"), ("n3", "c:7801"))


def from_file(tmp_path: Path, content: bytes) -> NodeSettings:
    (tmp_path / "node.toml").write_bytes(content)
    return load(tmp_path / "node.toml", {}).settings


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ('\ufeffid = "n2"\r\n', "id", "n2"),
        ('data = " /var/cache\u00a0"', "data", Path("/var/cache")),
        ('cold_dir = "/mnt/a, /mnt/b"', "cold_dirs", DISKS),
        ('cold_dir = "/mnt/a,/mnt/b,"', "cold_dirs", DISKS),
        ('cold_dir = [" /mnt/a", "/mnt/b "]', "cold_dirs", DISKS),
        ('cold_dir = ["/mnt/a, /mnt/b"]', "cold_dirs", DISKS),
        ('cold_dir = ["/mnt/a,b"]', "cold_dirs", (Path("/mnt/a,b"),)),
        ('join = "a:7701, b:7701"', "join", "a:7701,b:7701"),
        ('join = ["a:7701", "b:7701"]', "join", "a:7701,b:7701"),
        ('peers = ["n2 = b:7801", " n3=c:7801"]', "peers", PEERS),
        ('peers = "n2=b:7801, n3=c:7801,"', "peers", PEERS),
        ('peers = {n2 = " b:7801", n3 = "c:7801 "}', "peers", PEERS),
    ],
)
def test_a_line_of_the_file_means_what_it_says(
    tmp_path: Path, line: str, field: str, value: object
) -> None:
    assert getattr(from_file(tmp_path, line.encode()), field) == value


def test_a_repeatable_flag_takes_a_list_too() -> None:
    flags = {"cold_dir": ("/mnt/a,/mnt/b",), "peers": ("n2=b:7801,n3=c:7801",)}
    settings = load(None, {}, flags).settings
    assert (settings.cold_dirs, settings.peers) == (DISKS, PEERS)


def test_a_file_in_another_encoding_is_refused_with_the_cause(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="not UTF-8"):
        from_file(tmp_path, 'id = "n2"'.encode("utf-16"))


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("data", "/var/cache"),
        ("cluster_name", "prod"),
        ("credentials", "/etc/keys"),
        ("insecure", "true"),
        ("listen", "127.0.0.1:7702"),
        ("shards", "2"),
    ],
)
def test_a_nodes_variable_may_end_in_a_line_break(name: str, text: str) -> None:
    variable = SETTINGS[name].env
    assert load(None, {variable: f"{text}\r\n"}) == load(None, {variable: text}) != load(None, {})


def test_a_node_starts_beside_every_variable_that_clients_read() -> None:
    class EveryVariable(dict[str, str]):
        def get(self, name: str, default: object = None) -> str:
            return self.setdefault(name, "")

    variables = EveryVariable()
    arguments_of_environment(variables)
    assert "TIERCLUSTER_PROXY" in variables
    assert load(None, dict(variables)) == load(None, {})


def test_a_clients_variables_are_trimmed() -> None:
    typed = {
        "TIERCLUSTER_NAMESPACE": "team\r",
        "TIERCLUSTER_DISK_CACHE": " /scratch\n",
        "TIERCLUSTER_PERSIST": "Yes ",
        "TIERCLUSTER_CLUSTER": "\r",
    }
    expected = {"namespace": "team", "disk_cache": "/scratch", "persist": True}
    assert arguments_of_environment(typed) == expected
    assert parse_nodes(" a:1, b:2,") == ("a:1", "b:2")


def test_a_command_reads_the_namespace_that_a_program_has_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_NAMESPACE", "team")
    with connect(directory=tmp_path / "cache") as cache:
        cache.set("greeting", b"hello")

    command = [
        sys.executable,
        "-m",
        "tiercluster",
        "get",
        "greeting",
        "--local",
        tmp_path / "cache",
    ]
    env = environment(TIERCLUSTER_NAMESPACE="team\r\n")
    assert subprocess.check_output(command, env=env).strip() == b"hello"
