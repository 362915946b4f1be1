"""The credentials directory, as a flag, a variable, a setting and an argument."""

from __future__ import annotations

from pathlib import Path

import pytest

from tiercluster import Client
from tiercluster.cli.run import dev, start
from tiercluster.cli.run.config import load
from tiercluster.cli.run.dev_plans import NodePlan
from tiercluster.client.setup import connection_of
from tiercluster.cluster.net.curve_keys import load_client_keys, make_keys
from tiercluster.contrib.settings import client_arguments

from .conftest import Run


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """`start` writes to its default data directory."""
    monkeypatch.chdir(tmp_path_factory.mktemp("cwd"))


@pytest.fixture
def directory(tmp_path: Path) -> str:
    for name in ("cluster", "client"):
        make_keys(tmp_path, name)
    make_keys(tmp_path / "nodes", "n1")
    return str(tmp_path)


def test_every_source_gives_the_credentials(
    directory: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    found: list[Path | None] = []
    monkeypatch.setattr(start, "run_node", lambda settings, _: found.append(settings.credentials))
    monkeypatch.setattr(start, "port_problem", lambda _: "")
    run("start", f"--credentials={directory}")
    run(f"--credentials={directory}", "start")
    file = Path(directory, "node.toml")
    file.write_text(f'credentials = "{directory}"\n')
    found.append(load(file, {}).settings.credentials)
    monkeypatch.setenv("TIERCLUSTER_CREDENTIALS", directory)
    run("start")
    url = f"tier://a:1?credentials={directory}"
    for client in (Client(credentials=directory), Client.from_url(url), Client.from_env()):
        with client:
            keys = connection_of(client).keys
            found.append(keys and Path(keys.directory))
    assert found == [Path(directory)] * 7


def test_an_option_that_is_none_does_not_drop_the_credentials_of_a_url() -> None:
    options = {"url": "tier://a:1?credentials=ours", "credentials": None}
    assert client_arguments(options, "shop")["credentials"] == "ours"


@pytest.mark.parametrize("flags", [("--credentials", "ours"), ()])
def test_dev_gives_its_nodes_the_credentials_of_the_flag_or_else_of_the_file(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, flags: tuple[str, ...]
) -> None:
    made: list[NodePlan] = []
    monkeypatch.setattr(dev, "run", lambda cluster, is_kept: made.extend(cluster) or 0)
    (file := tmp_path / "node.toml").write_text('credentials = "/filed"\nlisten = "0.0.0.0:1"')
    monkeypatch.setenv("TIERCLUSTER_CONFIG", str(file))
    assert run(*flags, "dev", "--nodes", "1").code == 0
    assert f"--credentials {Path.cwd() / 'ours' if flags else '/filed'}" in " ".join(
        made[0].arguments
    )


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
    assert (
        "has no credentials setting"
        in run("doctor", "--config", str(file), "--credentials", directory).out
    )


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
