"""Help, documentation and the list of commands agree; a command imports only what it needs."""

from __future__ import annotations

import re

import pytest

from tests import ROOT
from tests.harness.docs_reference import commands, markdown
from tests.harness.process import python_output
from tiercluster import __version__
from tiercluster.cli.main import COMMANDS, load
from tiercluster.common.codec import PROTOCOL

from .conftest import Run

ALL = list(commands())
# The commands that the contract promises; there may be more.
PROMISED = {
    "start",
    "dev",
    "demo",
    "status",
    "top",
    "tier list",
    "tier drain",
    "tier restore",
    "tier probe",
    "tier why",
    "node list",
    "node drain",
    "node restore",
    "node remove",
    "events",
    "get",
    "set",
    "delete",
    "locate",
    "bench",
    "fault inject",
    "fault clear",
    "keygen",
    "config check",
    "doctor",
}


def test_every_promised_command_is_there() -> None:
    assert {name for name, _, _ in ALL} >= PROMISED


@pytest.mark.parametrize(("name", "command", "context"), ALL, ids=[name for name, _, _ in ALL])
def test_every_help_has_an_example(name: str, command: object, context: object) -> None:
    text = command.get_help(context)  # type: ignore[attr-defined]
    assert re.search(rf"Example:\n +tiercluster {name.split()[0]}", text)


@pytest.mark.parametrize("group", ["tier", "node", "voter", "fault", "namespace", "config"])
def test_no_summary_of_a_subcommand_is_cut_off(run: Run, group: str) -> None:
    summaries = run(group, "--help").out.partition("Commands:")[2]
    assert summaries
    assert "..." not in summaries


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_has_the_name_under_which_it_is_listed(name: str) -> None:
    assert load(COMMANDS[name]).name == name


def test_help_lists_every_command_with_its_line(run: Run) -> None:
    out = run("--help").out
    for name, lazy in COMMANDS.items():
        assert re.search(rf"^  {name} +{re.escape(lazy.short_help)}$", out, re.MULTILINE)


def test_help_begins_with_the_few_commands_that_a_laptop_needs(run: Run) -> None:
    title, *lines = run("--help").out.partition(" Commands (")[2].split("\n\n")[0].splitlines()
    assert "--local" in title
    assert lines[0].split()[0] == "functions"
    assert len(lines) <= 5


def test_the_docs_of_the_command_line_match_its_help() -> None:
    page = (ROOT / "docs" / "reference/cluster/cli.md").read_text()
    assert page == markdown(), (
        "run: python -m tests.harness.docs_reference > docs/reference/cluster/cli.md"
    )


@pytest.mark.parametrize("file", ["README.md", "docs/reference/cluster/configuration.md"])
def test_pages_name_no_command_that_does_not_exist(file: str) -> None:
    text = (ROOT / file).read_text()
    named = re.findall(r"(?:^|`|\$ )tiercluster ([a-z]+(?: [a-z]+)?)", text, re.MULTILINE)
    known = {name for name, _, _ in ALL}
    assert [n for n in named if n not in known and n.split()[0] not in COMMANDS] == []


def modules_after(statement: str) -> set[str]:
    """The modules that a fresh interpreter has imported after running this."""
    script = f"{statement}\nimport sys; print('\\n'.join(sys.modules))"
    names = python_output("-c", script).split()
    return {name.partition(".")[0] for name in names} | set(names)


ROOMS = tuple(f"tiercluster.cli.{room}" for room in ("data", "admin", "run", "lab"))


def test_version_names_the_package_and_the_protocol(run: Run) -> None:
    assert run("--version").out.splitlines() == [
        f"tiercluster, version {__version__}",
        f"protocol version {PROTOCOL}",
    ]


@pytest.mark.slow
def test_help_imports_neither_sockets_nor_tables() -> None:
    script = """
from tiercluster.cli.main import cli
try:
    cli(["--help"], prog_name="tiercluster")
except SystemExit:
    pass
"""
    imported = modules_after(script)
    assert not imported & {"rich", "pysyncobj", "prometheus_client", "structlog"}
    assert not {name for name in imported if name.startswith(ROOMS)}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["get", "set", "delete"])
def test_the_data_path_imports_neither_consensus_nor_tables(name: str) -> None:
    script = f"""
from tiercluster.cli.main import load
from tiercluster.cli.main import COMMANDS
load(COMMANDS[{name!r}])
"""
    assert not modules_after(script) & {"rich", "pysyncobj", "prometheus_client", "structlog"}


@pytest.mark.slow
def test_help_imports_no_client() -> None:
    imported = modules_after("import tiercluster.cli.main")
    assert not imported & {"zmq", "asyncio", "cbor2", "xxhash"}


@pytest.mark.slow
def test_the_package_imports_its_clients_on_demand() -> None:
    script = (
        "from tiercluster import *; import tiercluster; Client, AsyncClient, tiercluster.errors"
    )
    assert {"zmq", "cbor2"} <= modules_after(script + "; Client()")


@pytest.mark.slow
def test_the_collector_rests_while_a_command_is_imported_and_not_while_it_runs() -> None:
    script = """
import gc, sys, click
from tiercluster.cli import main

def load(_):
    print(gc.isenabled())
    return click.Command("start", callback=lambda: print(gc.isenabled()))

main.load, sys.argv = load, ["tiercluster", "start"]
main.main()
"""
    assert python_output("-c", script).split()[-2:] == ["False", "True"]
