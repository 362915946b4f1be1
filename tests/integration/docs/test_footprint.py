"""A program changes in the ways that docs/reference/footprint.md lists, and in no others."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
PROGRAM = """
import copy, copyreg, http.cookiejar, json, signal, subprocess, sys, threading, types, typing
from concurrent.futures import ThreadPoolExecutor

def namespaces():
    yield "reducers", copyreg.dispatch_table
    yield "handlers", {number: signal.getsignal(number) for number in signal.valid_signals()}
    yield "imports", dict(enumerate(sys.path_hooks + [type(finder) for finder in sys.meta_path]))
    for name, module in list(sys.modules.items()):
        if not name.startswith(("tiercluster", "__")):
            yield name, vars(module)
            for label, value in list(vars(module).items()):
                if isinstance(value, type) and value.__module__ == name:
                    yield f"{name}.{label}", vars(value)

def note(moment):
    changed = found[moment] = []
    for owner, held in namespaces():
        # On Python 3.15, a lazy import replaces itself with its target at its first use.
        lazy.update((owner, name) for name, value in held.items() if type(value) is LazyImport)
        now = {
            name: value
            for name, value in held.items()
            if callable(value) and (owner, name) not in lazy
        }
        old = first.setdefault(owner, now)
        changed += [f"{owner}.{name}" for name in now | old if now.get(name) is not old.get(name)]

LazyImport = getattr(types, "LazyImportType", None)
lazy = set()
first = {}
found = {"hooks": []}
note("before")
sys.addaudithook(lambda event, _: event == "sys.addaudithook" and found["hooks"].append(event))
import tiercluster

@tiercluster.local("results", timeout=60).cached(ignore=["note"])
def read(note):
    note("during")
    with open("data.txt") as file:
        return file.read()

note("before")
read(note)
note("after")
print(json.dumps(found))
"""
COMPILING = """
import copy, os, tiercluster, torch

def model(x):
    return x + copy.deepcopy([len(os.environ["WORD"])])[0]

def compiled():
    torch.compiler.reset()
    return torch.compile(model, backend="eager", fullgraph=True)(torch.zeros(1)).item()

cached = tiercluster.local("results", timeout=60).cached(compiled)
print([[cached(), compiled()] for os.environ["WORD"] in ("a", "ab")])
"""
COMPILED = """
import json, tiercluster, torch

torch.manual_seed(0)
model = torch.compile(torch.nn.Linear(1, 1), backend="eager", fullgraph=True)

@tiercluster.local("results", timeout=60).cached
def predict():
    return model(torch.ones(1)).item()

is_stored = bool(predict.explain())
predict()
model.bias.data.add_(1)
print(json.dumps([is_stored, bool(predict.explain())]))
"""


def listed(heading: str) -> set[str]:
    """Return the names in the first column of a section's table."""
    page = (ROOT / "docs/reference/footprint.md").read_text("utf-8")
    section = page.split(f"## {heading}\n")[1].split("\n## ")[0]
    return set(re.findall(r"`(.+?)`", "".join(re.findall(r"(?m)^\|(.+?)\|", section))))


def output_of(program: str, folder: Path) -> Any:
    (folder / "job.py").write_text(program)
    (folder / "data.txt").write_text("1")
    variables = os.environ | {"XDG_CACHE_HOME": str(folder / "home"), "HOME": str(folder / "home")}
    return json.loads(
        subprocess.check_output([sys.executable, "job.py"], cwd=folder, env=variables)
    )


def test_a_miss_changes_what_the_page_lists_and_a_hit_nothing(tmp_path: Path) -> None:
    miss = output_of(PROGRAM, tmp_path)
    wrapped = {name.replace(os.path.__name__, "os.path") for name in miss.pop("during")}
    assert wrapped == listed("While a miss runs")
    assert miss == {"before": [], "after": [], "hooks": ["sys.addaudithook"]}
    assert output_of(PROGRAM, tmp_path) == {"before": [], "after": [], "hooks": []}
    assert {re.sub(r"\d+$", "UID", path.name) for path in tmp_path.glob("*/*")} <= listed("Files")


def test_an_unwatched_miss_changes_nothing(tmp_path: Path) -> None:
    miss = output_of(PROGRAM.replace("ignore=", "watch=False, ignore="), tmp_path)
    assert miss == {"before": [], "during": [], "after": [], "hooks": []}


def test_the_page_lists_the_threads_of_the_client() -> None:
    packages = "procedures", "client", "cluster", "common", "embedded", "memoize", "store"
    paths = [path for name in packages for path in (ROOT / "tiercluster" / name).rglob("*.py")]
    code = "".join(path.read_text("utf-8") for path in paths)
    assert set(
        re.findall(r'(?:OnDemand\(|new_thread\(|Thread\(\s*.*name=)"(.+?)"', code)
    ) == listed("Threads")


@pytest.mark.slow
def test_torch_compiles_a_whole_graph_during_and_after_a_miss(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    assert output_of(COMPILING, tmp_path) == [[1, 1], [2, 2]]


@pytest.mark.slow
def test_the_call_in_which_torch_compiles_a_model_hits_in_the_next_run(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    assert output_of(COMPILED, tmp_path) == [False, False]
    assert output_of(COMPILED, tmp_path) == [True, False]
