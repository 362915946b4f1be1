"""`--local` takes the next word only if that is meant as its directory."""

from __future__ import annotations

import shlex
from pathlib import Path

import click
import pytest

from tiercluster.cli.exit_codes import advice_on
from tiercluster.cli.local_flag import with_local_last
from tiercluster.cli.main import cli
from tiercluster.errors import ErrorCause, Unavailable, with_cause


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("status --local", "status --local"),
        ("status --local --json", "status --json --local"),
        ("--local status", "status --local"),
        ("--local tier list", "tier list --local"),
        ("tier --local list", "tier list --local"),
        ("--local=x status", "status --local=x"),
        ("--local cache status", "status --local=cache"),
        ("--local typo status", "status --local=typo"),
        ("status --local typo", "status --local=typo"),
        ("clear --all --local typo", "clear --all --local=typo"),
        ("clear --local report", "clear report --local"),
        ("ping --local typo", "ping --local=typo"),
        ("get --local key", "get key --local"),
        ("get --local /index.html", "get /index.html --local"),
        ("get --local --namespace a key", "get --namespace a key --local"),
        ("get --local cache key", "get key --local=cache"),
        ("get --local -- --local", "get --local -- --local"),
        ("set --local key value", "set key value --local"),
        ("set key --local value --ttl 5", "set key value --ttl 5 --local"),
        ("set --local typo key value", "set key value --local=typo"),
        ("functions --local report", "functions report --local"),
        ("functions --local cache", "functions --local=cache"),
        ("functions --local ~/typo", "functions --local=~/typo"),
        ("functions --local ''", "functions --local="),
        ("scan --local pages/", "scan pages/ --local"),
        ("--local --help", "--help"),
    ],
)
def test_the_flag_swallows_no_command_and_no_argument(
    typed: str, meant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for folder in ("cache/tiercluster-1000", "report", "key"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    assert with_local_last(click.Context(cli), shlex.split(typed)) == meant.split()


def test_only_an_error_about_the_default_address_suggests_it() -> None:
    default = with_cause(Unavailable("nobody at 127.0.0.1:7701"), ErrorCause.NO_MEMBER_REACHABLE)
    named = with_cause(Unavailable("nobody at cache1:7701"), ErrorCause.NO_MEMBER_REACHABLE)
    assert "--local" in advice_on(default)
    assert "--local" not in advice_on(named)
