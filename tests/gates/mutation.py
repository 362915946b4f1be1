"""Counts how many of mutmut's small bugs the unit and CLI tests catch.

The bugs are planted in the control plane and the admin commands. See `python -m
tests.gates.mutation --help`.
"""

from __future__ import annotations

import ast
import os
import shutil
import subprocess
import zlib
from pathlib import Path

import click

from tests import ROOT

WORK = ROOT / "build" / "mutation"
COMMANDS = "tier node voter fault status check proposals goals connections"
PARTS = {
    "node/control": ["tiercluster/node/control/*.py"],
    "node/failover": ["tiercluster/node/failover/*.py"],
    "tiermap/machine": ["tiercluster/tiermap/machine/*.py"],
    "cli": [f"tiercluster/cli/**/{name}.py" for name in COMMANDS.split()],
}
MUTATED = [pattern for patterns in PARTS.values() for pattern in patterns]
CLI_TESTS = "check doctor goals readiness status tier voter"
TESTS = [
    *(f"tests/unit/{part}" for part in PARTS if part != "cli"),
    *(f"tests/integration/cli/admin/test_{name}.py" for name in CLI_TESTS.split()),
    "tests/integration/cli/test_exit_codes.py",
]
CONFIG = f"""
[tool.mutmut]
source_paths = ["tiercluster"]
also_copy = ["docs"]
only_mutate = {MUTATED}
disable_mutation_types = ["string"]
pytest_add_cli_args_test_selection = {TESTS}
pytest_add_cli_args = ["--assert=plain", "--tb=no", "-p", "no:cacheprovider"]
timeout_multiplier = 5
timeout_constant = 2
track_dependencies = false
use_git_change_detection = false
"""
FEW_EXAMPLES = """
settings.register_profile("few", settings.default, max_examples=20, phases=["explicit", "generate"])
settings.load_profile("few")
"""
CAUGHT = ("killed", "timeout")


class Undecorate(ast.NodeTransformer):
    """Rewrites ``@d def f`` as ``def f`` and ``f = d(f)``.

    Otherwise mutmut would skip decorated functions, and so every command and every property.
    """

    def visit_FunctionDef(self, node: ast.FunctionDef) -> list[ast.stmt]:
        decorators, node.decorator_list = node.decorator_list, []
        calls = [f"{node.name} = {ast.unparse(wrap)}({node.name})" for wrap in reversed(decorators)]
        return [node, *ast.parse("\n".join(calls)).body]


def copy_project() -> None:
    for name in ("tiercluster", "tests", "docs"):
        shutil.copytree(ROOT / name, WORK / name, dirs_exist_ok=True)
    for source in (path for pattern in MUTATED for path in ROOT.glob(pattern)):
        rewrite(source, ast.unparse(Undecorate().visit(ast.parse(source.read_text()))))
    for name, more in (("pyproject.toml", CONFIG), ("tests/conftest.py", FEW_EXAMPLES)):
        rewrite(ROOT / name, (ROOT / name).read_text() + more)


def rewrite(source: Path, text: str) -> None:
    copy = WORK / source.relative_to(ROOT)
    copy.write_text(text)
    shutil.copystat(source, copy)  # mutmut keeps its results for files that are no newer


def mutmut(*arguments: str, stdout: int | None = None) -> str:
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = ["mutmut", *arguments]
    return subprocess.run(command, cwd=WORK, env=env, stdout=stdout, text=True, check=True).stdout


def results(percent: int) -> dict[str, str]:
    """Return the results of a sample of the mutants, by name.

    The sample depends only on the mutants' names, and a larger one contains a smaller.
    """
    lines = mutmut("results", "--all", "true", stdout=subprocess.PIPE).splitlines()
    pairs = (line.strip().split(": ") for line in lines)
    return {name: result for name, result in pairs if zlib.crc32(name.encode()) % 100 < percent}


@click.command()
@click.option("--percent", default=100, help="Try only this share of the mutants.")
@click.option("--jobs", default=1, help="Mutants that are tried at a time.")
def main(percent: int, jobs: int) -> None:
    """Try the mutants that no earlier run has caught; remove build/mutation to begin anew."""
    copy_project()
    run = "run", f"--max-children={jobs}"
    mutmut(
        *run, "tiercluster.cli.admin.proposals.x_whole_node__mutmut_1"
    )  # any run makes all mutants
    if left := [name for name, result in results(percent).items() if result not in CAUGHT]:
        mutmut(*run, *left)
    found = results(percent)
    for part in PARTS:
        prefix = f"tiercluster.{part.replace('/', '.')}."
        caught = [result in CAUGHT for name, result in found.items() if name.startswith(prefix)]
        click.echo(f"{part}: {sum(caught)} of {len(caught)} caught")


if __name__ == "__main__":
    main()
