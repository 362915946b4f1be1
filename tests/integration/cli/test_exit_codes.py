"""Every command ends with the code that the contract names, and one line on stderr says why."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

from tests.harness.docs_reference import commands
from tests.harness.memory_cluster import failed
from tiercluster import Client, errors

from .conftest import Run
from .staged import UNREACHABLE, StagedCluster, raising

ADMIN_COMMANDS = (
    ("status",),
    ("tier", "list"),
    ("tier", "drain", "n2/cold"),
    ("tier", "restore", "n2/cold"),
    ("tier", "probe", "n2/cold"),
    ("tier", "why", "n2/cold"),
    ("node", "list"),
    ("node", "drain", "n2"),
    ("node", "restore", "n2"),
    ("node", "remove", "n2"),
    ("events",),
    ("fault", "inject", "n2/cold", "--kind", "eio"),
    ("fault", "clear", "n2/cold"),
)
PROPOSALS = (
    ("tier", "drain", "n2/cold"),
    ("tier", "restore", "n2/cold", "--wait"),
    ("node", "drain", "n2"),
    ("node", "remove", "n2", "--force"),
)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", ADMIN_COMMANDS, ids=" ".join)
def test_no_reachable_member_exits_3(
    run: Run, cluster: StagedCluster, command: tuple[str, ...]
) -> None:
    cluster.trouble = UNREACHABLE
    ran = run(*command)
    assert (ran.code, ran.out) == (3, "")
    assert ran.err == "error: no member answers at 127.0.0.1:7701\n"


@pytest.mark.parametrize("command", PROPOSALS, ids=" ".join)
def test_no_quorum_exits_3(run: Run, cluster: StagedCluster, command: tuple[str, ...]) -> None:
    cluster.trouble_of_proposals = errors.NoQuorum("1 of 3 voters reach each other")
    ran = run(*command)
    assert (ran.code, ran.err) == (3, "error: 1 of 3 voters reach each other\n")


@pytest.mark.parametrize(
    "command",
    [
        ("tier", "drain", "n9/cold"),
        ("tier", "restore", "n9/*"),
        ("tier", "probe", "n9/hot"),
        ("tier", "why", "n9/hot"),
        ("node", "drain", "n9"),
        ("node", "restore", "n9"),
        ("node", "remove", "n9"),
        ("fault", "inject", "n9/cold", "--kind", "eio"),
    ],
    ids=" ".join,
)
def test_an_unknown_node_or_tier_exits_4_and_lists_the_known_ones(
    run: Run, command: tuple[str, ...]
) -> None:
    ran = run(*command)
    assert ran.code == 4
    assert ran.err.count("\n") == 1
    assert "n1" in ran.err
    assert "n3" in ran.err


@pytest.mark.parametrize(
    "command",
    [
        ("tier", "drain", "n2"),
        ("tier", "drain", "n2/cool"),
        ("tier", "drain"),
        ("tier", "nonsense"),
        ("nonsense",),
        ("--nonsense",),
        ("status", "--cluster", ","),
        ("status", "--cluster", "host:port"),
        ("fault", "inject", "n2/cold"),
        ("fault", "inject", "n2/cold", "--kind", "fire"),
        ("events", "--since", "-1"),
        ("get", "key", "file"),
        ("set", "key", "value", "--ttl", "soon"),
        ("bench", "--trace", "/nonexistent/trace"),
        ("bench", "--trace", "/dev/zero"),
        ("bench", "--value-size", "1 fathom"),
        ("bench", "--value-size", "9MiB"),
        ("config", "check", "/nonexistent/node.toml"),
        ("config", "check", "/dev/zero"),
        ("start", "--hot", "much"),
        ("start", "--credentials", "/nonexistent"),
        ("dev", "--hot", "5XB"),
        ("dev", "--cold", "1KiB"),
        ("dev", "--replicas", "9"),
    ],
    ids=" ".join,
)
def test_wrong_usage_exits_2_with_one_line(run: Run, command: tuple[str, ...]) -> None:
    ran = run(*command)
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.startswith("error: ")
    assert ran.err.count("\n") == 1


OF_TEXT = [
    (name, option.opts[0])
    for name, command, _ in commands()
    for option in command.params
    if isinstance(option, click.Option) and not option.is_flag
    if name != "check"  # its usage errors are for monitors: test_check.py
]
MAY_BE_EMPTY = {"--namespace", "--into", "--http"}  # none of it


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("command", "flag"), OF_TEXT, ids=" ".join)
def test_an_empty_argument_is_wrong_usage(
    run: Run, command: str, flag: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    if flag not in MAY_BE_EMPTY:
        ran = run(*command.split(), flag, "")
        assert (ran.code, ran.out) == (2, "")
        assert flag in ran.err
        assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("typed", "meant"), [("sett", "set"), ("del", "delete"), ("ls", "scan"), ("statsu", "status")]
)
def test_an_unknown_command_gets_a_suggestion(run: Run, typed: str, meant: str) -> None:
    ran = run(typed, "key")
    assert (ran.code, ran.out) == (2, "")
    assert f"No such command '{typed}'. Did you mean '{meant}'?" in ran.err


def test_a_subcommand_without_its_group_gets_a_suggestion(run: Run) -> None:
    assert "Did you mean 'node drain' or 'tier drain'?" in run("drain", "n2").err


def test_no_command_shows_the_help_and_exits_2(run: Run) -> None:
    ran = run()
    assert (ran.code, ran.out) == (2, "")
    assert "Commands:" in ran.err


def test_a_refusal_by_the_guard_exits_6_with_its_reason(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n1/cold"))
    ran = run("tier", "drain", "n2/cold")
    assert ran.code == 6
    assert "refused by a safety check" in ran.err


def test_force_overrules_the_guard(run: Run, cluster: StagedCluster) -> None:
    cluster.commit(failed("n1/cold"))
    assert run("tier", "drain", "n2/cold", "--force").code == 0


def test_removing_a_node_that_is_up_exits_6(run: Run) -> None:
    ran = run("node", "remove", "n2")
    assert (ran.code, ran.err) == (
        6,
        "error: n2 is UP: stop it first, or pass --force\n",
    )


def test_a_fault_without_allow_faults_exits_6(run: Run, cluster: StagedCluster) -> None:
    cluster.allows_faults = False
    ran = run("fault", "inject", "n2/cold", "--kind", "eio")
    assert ran.code == 6
    assert "`tiercluster dev --allow-faults`" in ran.err


def test_start_off_loopback_without_keys_exits_6_and_says_how_to_make_them(run: Run) -> None:
    ran = run("start", "--listen", "10.0.0.1:7701")
    assert ran.code == 6
    assert "tiercluster keygen --out DIR" in ran.err
    assert "--credentials DIR" in ran.err


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.Unavailable("x"), 3),
        (errors.DeadlineExceeded("x"), 3),
        (errors.NoQuorum("x"), 3),
        (errors.UnknownRef("x"), 4),
        (errors.Refused("x"), 6),
        (errors.Unauthorized("x"), 6),
        (errors.InvalidKey("x"), 2),
        (errors.ValueTooLarge("x"), 2),
        (errors.SerializationError("x"), 1),
        (errors.ProtocolError("x"), 1),
        (PermissionError(13, "x"), 1),
    ],
    ids=lambda value: type(value).__name__,
)
def test_each_error_class_has_its_exit_code(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch, error: Exception, code: int
) -> None:
    monkeypatch.setattr(client, "open", raising(error))
    ran = run("get", "key")
    assert ran.code == code
    assert ran.err.count("\n") == 1


def test_a_bug_exits_1_with_its_type_in_one_line(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "open", raising(ZeroDivisionError("a\nb")))
    ran = run("get", "key")
    assert ran.code == 1
    assert ran.err.startswith("error: unexpected ZeroDivisionError: a b; please report")
    assert ran.err.count("\n") == 1


def test_debug_shows_the_traceback_of_a_bug(
    run: Run, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TIERCLUSTER_DEBUG", "1")
    monkeypatch.setattr(client, "open", raising(ZeroDivisionError("deliberate")))
    ran = run("get", "key")
    assert "Traceback" in ran.err
    assert ran.code == 1


@pytest.mark.parametrize(
    "command",
    [
        ("set", "k", "v", "--ttl", "nan"),
        ("get", "k", "--timeout", "nan"),
        ("tier", "drain", "n2/cold", "--wait", "--timeout", "nan"),
        ("fault", "inject", "n2/cold", "--kind", "slow", "--ms", "nan"),
        ("fault", "inject", "n2/cold", "--kind", "slow", "--rate", "nan"),
        ("top", "--count", "2", "--interval", "nan"),
        ("top", "--count", "2", "--interval", "inf"),
        ("bench", "--seconds", "nan"),
        ("bench", "--requests", "1", "--ttl", "nan"),
        ("bench", "--requests", "1", "--writes", "nan"),
    ],
)
def test_an_invalid_number_is_wrong_usage(run: Run, command: tuple[str, ...]) -> None:
    ran = run(*command)
    assert (ran.code, ran.out) == (2, "")
    assert command[-2] in ran.err
    assert ran.err.count("\n") == 1
