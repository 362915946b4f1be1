"""The credentials directory has two names everywhere; `keys` is the alias."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from tiercluster import Client
from tiercluster.cli.run import dev, start
from tiercluster.cli.run.config import ConfigError, load
from tiercluster.client.setup import connection_of
from tiercluster.cluster.net.curve_keys import load_client_keys, make_keys
from tiercluster.contrib.settings import client_arguments

from .conftest import Run

DIFFERENT = "are the same setting but have different values: use only one"


@pytest.fixture
def directory(tmp_path: Path) -> str:
    for name in ("cluster", "client"):
        make_keys(tmp_path, name)
    make_keys(tmp_path / "nodes", "n1")
    return str(tmp_path)


@pytest.mark.parametrize("names", [["credentials"], ["keys"], ["credentials", "keys"]], ids=str)
def test_either_name_or_both_give_the_credentials(
    names: list[str], directory: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    found: list[Path | None] = []
    monkeypatch.setattr(start, "run_node", lambda settings, _: found.append(settings.credentials))
    monkeypatch.setattr(start, "port_problem", lambda _: "")
    flags = [f"--{name}={directory}" for name in names]
    run("start", *flags)
    run(*flags, "start")
    file = Path(directory, "node.toml")
    file.write_text("".join(f'{name} = "{directory}"\n' for name in names))
    found.append(load(file, {}).settings.credentials)
    for name in names:
        monkeypatch.setenv(f"TIERCLUSTER_{name.upper()}", directory)
    run("start")
    arguments: dict[str, Any] = dict.fromkeys(names, directory)
    url = "tier://a:1?" + "&".join(f"{name}={directory}" for name in names)
    for client in (Client(**arguments), Client.from_url(url), Client.from_env()):
        with client:
            keys = connection_of(client).keys
            found.append(keys and Path(keys.directory))
    assert found == [Path(directory)] * 7


def test_two_different_directories_are_an_error(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran = run("status", "--credentials", "a", "--keys", "b")
    assert ran.code == 2
    assert f"--credentials and --keys {DIFFERENT}" in ran.err
    with pytest.raises(ValueError, match=f"^credentials and keys {DIFFERENT}"):
        Client(credentials="a", keys="b")
    (file := tmp_path / "node.toml").write_text('credentials = "a"\nkeys = "b"\n')
    with pytest.raises(ConfigError, match=f"credentials and keys {DIFFERENT}"):
        load(file, {})
    monkeypatch.setenv("TIERCLUSTER_CREDENTIALS", "a")
    monkeypatch.setenv("TIERCLUSTER_KEYS", "b")
    for ran in (run("status"), run("start", "--credentials", "a")):
        assert ran.code == 2
        assert f"TIERCLUSTER_CREDENTIALS and TIERCLUSTER_KEYS {DIFFERENT}" in ran.err
    with pytest.raises(ValueError, match=DIFFERENT):
        Client.from_env()


@pytest.mark.parametrize("name", ["credentials", "keys"])
def test_an_option_that_is_none_does_not_drop_the_credentials_of_a_url(name: str) -> None:
    arguments = client_arguments({"url": f"tier://a:1?{name}=ours", name: None}, "shop")
    assert arguments[name] == "ours"


@pytest.mark.parametrize("flags", [("--credentials", "ours"), ()])
def test_dev_gives_its_nodes_the_credentials_of_the_flag_or_else_of_the_file(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    made: list[dev.NodePlan] = []
    monkeypatch.setattr(dev, "run", lambda cluster, is_kept: made.extend(cluster) or 0)
    (file := tmp_path / "node.toml").write_text('credentials = "/filed"\nlisten = "0.0.0.0:1"')
    monkeypatch.setenv("TIERCLUSTER_CONFIG", str(file))
    assert run(*flags, "dev", "--nodes", "1").code == 0
    assert f"--credentials {Path.cwd() / 'ours' if flags else '/filed'}" in " ".join(
        made[0].arguments
    )
    assert "--redis" not in made[0].arguments  # a node refuses one without a password


def test_the_checks_of_a_configuration_see_the_credentials_of_the_flag(
    run: Run, directory: str
) -> None:
    (file := Path(directory, "node.toml")).write_text(
        'listen = "0.0.0.0:7701"\nadvertise = "n1:7701"'
    )
    for command in (("doctor", "--config"), ("config", "check")):
        without = run(*command, str(file))
        given = run("--credentials", directory, *command, str(file))
        assert "open to the network" in without.out + without.err
        assert "open to the network" not in given.out + given.err
    assert "names none" in run("doctor", "--config", str(file), "--credentials", directory).out


@pytest.mark.parametrize(("flags", "meant"), [((), "a"), (("--credentials=~/b",), "b")])
def test_start_and_config_check_choose_the_same_directory(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], meant: str
) -> None:
    found: list[Path | None] = []
    monkeypatch.setattr(start, "run_node", lambda settings, _: found.append(settings.credentials))
    monkeypatch.setattr(start, "port_problem", lambda _: "")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("TIERCLUSTER_CREDENTIALS", "~/a")
    (file := tmp_path / "node.toml").touch()
    run("keygen", "--out", str(tmp_path / meant))
    run(*flags, "start")
    assert found == [tmp_path / meant]
    assert f"{tmp_path / meant} " in run(*flags, "config", "check", str(file)).out


def test_a_tilde_means_the_same_to_a_client_and_a_node(
    directory: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", directory)
    assert load_client_keys("~") == load_client_keys(directory)
    for given, meant in (("~", directory), ("~nobody-at-all/x", "~nobody-at-all/x")):
        assert load(None, {"TIERCLUSTER_CREDENTIALS": given}).settings.credentials == Path(meant)


def test_an_empty_variable_does_not_hide_the_other() -> None:
    for names in permutations(["TIERCLUSTER_CREDENTIALS", "TIERCLUSTER_KEYS"]):
        environ = dict(zip(names, ["ours", ""], strict=True))
        assert load(None, environ).settings.credentials == Path("ours")


def test_help_shows_only_the_new_name(run: Run) -> None:
    out = run("status", "--help").out
    assert "--credentials DIR" in out
    assert "--keys" not in out
