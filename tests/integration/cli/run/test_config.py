"""Settings: three sources, the later wins; an invalid name or value is reported with its source."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.integration.cli.conftest import Run
from tiercluster.cli.run.config import (
    SETTINGS,
    ConfigError,
    exposed_addresses,
    from_env,
    from_toml,
    load,
    machine_name,
)
from tiercluster.node.settings import NodeSettings

MiB = 2**20
FOR_OPERATORS = [name for name, setting in SETTINGS.items() if not setting.is_for_tests]


def write(tmp_path: Path, text: str) -> Path:
    file = tmp_path / "node.toml"
    file.write_text(text)
    return file


def test_the_defaults_hold_without_file_variables_or_flags() -> None:
    effective = load(None, {})
    assert effective.settings == NodeSettings(host=machine_name())
    assert set(effective.origins.values()) == {"default"}


def test_later_sources_win_and_are_named_as_the_origin(tmp_path: Path) -> None:
    file = write(tmp_path, 'id = "a"\nweight = 2\n[hot]\nsize = "1MiB"\n')
    effective = load(
        file,
        {"TIERCLUSTER_ID": "b", "TIERCLUSTER_HOT_SIZE": "2MiB"},
        {"id": "c"},
    )
    assert effective.settings.id == "c"
    assert effective.settings.hot.capacity_bytes == 2 * MiB
    assert effective.settings.weight == 2.0
    assert effective.origins["id"] == "--id"
    assert effective.origins["hot.size"] == "TIERCLUSTER_HOT_SIZE"
    assert effective.origins["weight"] == str(file)
    assert effective.origins["cold.size"] == "default"


@pytest.mark.parametrize("name", SETTINGS)
def test_every_setting_can_be_given_in_toml_and_in_the_environment(name: str) -> None:
    all_given = replace(load(None, {}), origins=dict.fromkeys(SETTINGS, "f"))
    rows = {n: value for n, value, _ in all_given.rows()}
    value = _spelled(rows[name])
    table, dot, key = name.rpartition(".")
    toml = f"[{table}]\n{key} = {value}" if dot else f"{key} = {value}"
    assert from_toml(toml, "f")[name].origin == "f"
    env = "TIERCLUSTER_" + name.replace(".", "_").upper()
    assert from_env({env: value.strip('"')})[name].origin == env


def _spelled(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if value is None:
        return '"keys"'
    return f'"{value}"' if isinstance(value, str) else str(value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('lisen = "h:1"', "unknown setting lisen: did you mean listen?"),
        ('[hot]\nsiez = "1MiB"', "unknown setting hot.siez: did you mean hot.size?"),
        ("[detector]\nlease = 1", "unknown setting detector.lease: did you mean detector.lease_s?"),
        ('[hto]\nsize = "1MiB"', "unknown setting hto.size: did you mean hot.size?"),
        ('rack = "a"', "unknown setting rack: `tiercluster config check` lists them"),
        ('[cold]\npath = "/a"', "unknown setting cold.path: `tiercluster config check` lists them"),
        ("[detector]\nmode = 1", "detector.mode: `tiercluster config check` lists them"),
        ('[hot]\nsize = "64 parsecs"', "hot.size (FILE): '64 parsecs' is not a size"),
        ('[hot]\nsize = "1KiB"', "hot: a tier's size must be at least 1MiB"),
        ('[cold]\nsize = "9999999TB"', "cold: a tier's size must be at most 1000000TB"),
        ('listen = "nowhere"', "listen (FILE): 'nowhere' is not an address: expected HOST:PORT"),
        ('listen = ""', "listen (FILE): '' is not an address: expected HOST:PORT"),
        ('raft = ""', "raft: expected an address: HOST:PORT"),
        ("[recovery]\nsuccesses = 0", "recovery: successes must be at least 1"),
        ("[recovery]\nhold_down_s = 0", "recovery: hold_down_s and latch_window_s must be"),
        ("[recovery]\nlatch_window_s = 0", "recovery: hold_down_s and latch_window_s must be"),
        ("[cold]\ndeadline_s = 0", "cold: window_s and deadline_s must be above 0"),
        ("[hot]\nwindow_s = 0", "hot: window_s and deadline_s must be above 0"),
        ("[detector]\nstall_s = 0", "detector: heartbeat_s and stall_s must be above 0"),
        ("id = 3", "id (FILE): expected a string, got 3"),
        ('zone = "eu west"', "zone (FILE): 'eu west' is not a valid name: use up to 128 letters"),
        (f'host = "{"h" * 129}"', "is not a valid name: use up to 128 letters"),
        (
            'host = "0.0.0.0"',
            "host (FILE): this setting takes the name of the machine, not an address; "
            "pass '0.0.0.0' to",
        ),
        pytest.param(
            f'cluster_name = "{"é" * 99}"',
            "cluster_name must be at most 128 bytes long, not 198",
            id="long cluster name",
        ),
        ("replicas = 4", "replicas must be from 1 to 3"),
        (f"peers = {[f'p{n}=h{n}:1' for n in range(7)]}", "at most 7 nodes can vote"),
        ("replicas = 1.5", "replicas (FILE): 1.5 is not a whole number"),
        ('weight = "heavy"', "weight (FILE): 'heavy' is not a number"),
        ("weight = -1", "weight (FILE): -1 is out of range"),
        (f"weight = {10**400}", "0 is out of range"),
        ("insecure = 1", "insecure (FILE): expected true or false, got 1"),
        ("[hot]\ntrip_failures = 2.5", "hot.trip_failures (FILE): 2.5 is not a whole number"),
        (
            "[detector]\nlease_s = 9",
            "detector: lease_s must be at least twice heartbeat_s, and less than down_after_s",
        ),
        ('peers = ["n2"]', "peers (FILE): 'n2' is not a valid peer: expected ID=HOST:RAFTPORT"),
        ('map = "http://h:2379/x"', "is not a map location: expected etcd://HOST:2379/NAME"),
        ('map = "etcd://h:2379"', "is not a map location: expected etcd://HOST:2379/NAME"),
        ('map = "etcd://h/x"\nraft = "h:1"', "raft (FILE): Raft is not used with --map"),
        ('map = "etcd://h/x"\npeers = ["n2=h:1"]', "use only one of --map (etcd), --peer"),
        ('map = "etcd://h/x"\njoin = "h:1"', "use only one of --map (etcd), --peer"),
        ('map_secrets = "/x"', "--map-secrets requires --map"),
        ('http = "127.0.0.1:7701"', "the settings http and listen are both 127.0.0.1:7701"),
        ("id = ", "FILE is not valid TOML"),
    ],
)
def test_an_invalid_setting_is_reported_with_its_name(
    tmp_path: Path, text: str, expected: str
) -> None:
    file = write(tmp_path, text)
    with pytest.raises(ConfigError) as caught:
        load(file, {})
    assert expected.replace("FILE", str(file)) in str(caught.value)


def test_all_voters_may_have_one_list_of_peers() -> None:
    environ = {"TIERCLUSTER_ID": "n2", "TIERCLUSTER_PEERS": "n1=a:1,n2=b:1,n3=c:1"}
    assert load(None, environ).settings.peers == (("n1", "a:1"), ("n3", "c:1"))


def test_a_non_voter_needs_no_raft_address() -> None:
    environ = {"TIERCLUSTER_RAFT": "", "TIERCLUSTER_JOIN": "127.0.0.1:7701"}
    assert load(None, environ).settings.raft == ""


@pytest.mark.parametrize(
    "text", ["a = " + "[" * 3000, "weight = " + "9" * 5000], ids=["deep", "long"]
)
def test_excessive_nesting_or_numbers_are_invalid_toml(text: str) -> None:
    with pytest.raises(ConfigError, match="f is not valid TOML"):
        from_toml(text, "f")


def test_all_unknown_names_are_reported_at_once(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load(write(tmp_path, "lisen = 1\ndatta = 2\n"), {})
    assert len(caught.value.problems) == 2


def test_an_unknown_variable_is_an_error_with_the_closest_name() -> None:
    with pytest.raises(ConfigError, match="TIERCLUSTER_LISEN: did you mean TIERCLUSTER_LISTEN"):
        load(None, {"TIERCLUSTER_LISEN": "h:1"})


def test_variables_of_clients_and_of_kubernetes_are_ignored() -> None:
    foreign = {
        "TIERCLUSTER_CLUSTER": "h:1",
        "TIERCLUSTER_NAMESPACE": "x",
        "TIERCLUSTER_PORT": "tcp://10.0.0.1:7701",
        "TIERCLUSTER_PORT_7701_TCP_ADDR": "10.0.0.1",
        "TIERCLUSTER_SERVICE_HOST": "10.0.0.1",
        "OTHER": "x",
    }
    assert load(None, foreign).settings == NodeSettings(host=machine_name())


def test_a_tier_may_be_given_as_its_bare_size() -> None:
    assert load(None, {"TIERCLUSTER_COLD": "1GiB"}).settings.cold.capacity_bytes == 2**30
    assert from_toml('cold = "1GiB"', "f")["cold.size"].value == "1GiB"


@pytest.mark.parametrize(
    "peers",
    ['peers = ["n2=h:1", "n3=h:2"]', '[peers]\nn2 = "h:1"\nn3 = "h:2"', 'peers = "n2=h:1,n3=h:2"'],
)
def test_peers_are_a_table_a_list_or_a_text(tmp_path: Path, peers: str) -> None:
    settings = load(write(tmp_path, peers), {}).settings
    assert settings.peers == (("n2", "h:1"), ("n3", "h:2"))


def test_the_default_raft_port_follows_from_the_client_port() -> None:
    effective = load(None, {}, {"listen": "127.0.0.1:7710"})
    assert effective.settings.raft == "127.0.0.1:7810"
    assert effective.origins["raft"] == "listen + 100"


@pytest.mark.parametrize(
    ("flags", "open_addresses"),
    [
        ({"listen": "127.0.0.1:1"}, 0),
        ({"listen": "[::1]:1"}, 0),
        ({"listen": "localhost:1"}, 0),
        ({"listen": "0.0.0.0:1", "advertise": "n1:1"}, 2),
        ({"listen": "cache-1:1", "raft": "127.0.0.1:2"}, 1),
        ({"listen": "10.0.0.1:1", "insecure": True}, 0),
        ({"listen": "10.0.0.1:1", "credentials": "dir"}, 0),
    ],
)
def test_an_address_off_loopback_needs_keys_or_insecure(
    flags: dict[str, Any], open_addresses: int
) -> None:
    assert len(exposed_addresses(load(None, {}, flags).settings)) == open_addresses


def test_config_check_prints_each_setting_with_its_origin(run: Run, tmp_path: Path) -> None:
    file = write(tmp_path, '[hot]\nsize = "96MiB"\n')
    document = run("config", "check", str(file), "--json").json
    assert document["hot.size"] == {"value": "96MiB", "origin": str(file)}
    assert document["listen"] == {"value": "127.0.0.1:7701", "origin": "default"}
    assert list(document) == FOR_OPERATORS
    assert "96MiB" in run("config", "check", str(file)).out


def test_config_check_prints_a_setting_for_tests_only_if_it_is_set(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_STOP_GRACE_S", "5")  # its default
    file = write(tmp_path, "[recovery]\nsuccesses = 7\n")
    document = run("config", "check", str(file), "--json").json
    assert document.keys() - FOR_OPERATORS == {"stop_grace_s", "recovery.successes"}
    assert document["recovery.successes"] == {"value": 7, "origin": str(file)}


def test_config_check_of_a_bad_file_exits_2_with_one_line(run: Run, tmp_path: Path) -> None:
    ran = run("config", "check", str(write(tmp_path, "lisen = 1")))
    assert (ran.code, ran.out) == (2, "")
    assert "did you mean listen?" in ran.err
    assert ran.err.count("\n") == 1


def test_the_output_of_config_check_can_be_written_back(run: Run, tmp_path: Path) -> None:
    document = run("config", "check", str(write(tmp_path, 'peers = ["n2=h:1"]')), "--json").json
    given = {name: entry["value"] for name, entry in document.items() if entry["value"] is not None}
    cold = {
        name: given[name] for name in ("cold.size", "weight")
    }  # by the free space at that moment
    assert load(None, {}, given).settings == load(tmp_path / "node.toml", {}, cold).settings


PAGE = ROOT / "docs" / "reference/cluster/configuration.md"


def test_the_docs_describe_the_settings_for_operators_with_their_defaults() -> None:
    page = PAGE.read_text().replace("the machine's name", machine_name())
    described = dict(re.findall(r"^\| `([a-z_.]+)` \|[^|]*\| ?`?([^|`]*)`? \|", page, re.MULTILINE))
    defaults = {name: _as_on_the_page(value) for name, value, _ in load(None, {}).rows()}
    assert described == defaults | {"cold.size": "by free space", "weight": "the cold size in GiB"}


def test_the_docs_name_the_settings_for_tests_on_one_list() -> None:
    section = PAGE.read_text().split("## Settings for tests")[1].split("\n## ")[0]
    listed = set()
    for line in re.findall(r"^- .*", section, re.MULTILINE):
        prefixes = [f"{table}." for table in re.findall(r"`\[(\w+)\]`", line)] or [""]
        listed |= {prefix + name for prefix in prefixes for name in re.findall(r"`(\w+)`", line)}
    assert listed == SETTINGS.keys() - FOR_OPERATORS


def _as_on_the_page(value: Any) -> str:
    if value in ("", None, []):
        return ""
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def test_the_example_in_the_docs_is_a_valid_configuration() -> None:
    example = PAGE.read_text().split("```toml\n")[1].split("```")[0]
    assert from_toml(example, "page")["cold.size"].value == "100GiB"
