"""A worker that has only copies of a script's classes stores and finds the script's results."""

from __future__ import annotations

import pickle
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.harness.process import python_output
from tiercluster import Client

DRIVER = """
import asyncio, enum, os, sys, cloudpickle, tiercluster
from dataclasses import dataclass, replace

cache = tiercluster.Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
awaiting = tiercluster.AsyncClient(sys.argv[1], namespace=sys.argv[2], timeout=60)

@dataclass
class Result:
    class Mode(enum.Enum):
        FAST = 1
    token: bytes = b""
    mode: Mode = Mode.FAST
    def edition(self):
        return EDITION

DEFAULT = Result()

@cache.cached
def named(n):
    return Result(os.urandom(8))

@cache.cached
def passed(result):
    return replace(result, token=os.urandom(8))

@cache.cached
def held(n):
    return replace(DEFAULT, token=os.urandom(8))

@awaiting.cached
async def awaited(n):
    return Result(os.urandom(8))

@dataclass
class Late:
    n: int

def late(n):
    argument = Late(n)
    return named(argument)

calls = [(late, 1, 2), (named, 1, 2), (passed, Result(b"1"), Result(b"2")), (held, 1, 2)]
calls.append((lambda n: asyncio.run(awaited(n)), 1, 2))
for function, known, new in calls:
    print(cloudpickle.dumps((function, known, function(known), new)).hex())
"""


@pytest.mark.slow
def test_one_worker_serves_two_editions_of_a_script(
    cluster_address: str, namespace: str, tmp_path: Path
) -> None:
    script, tasks = tmp_path / "script.py", []
    for edition in (1, 2):
        script.write_text(DRIVER.replace("EDITION", str(edition)))
        sent = python_output(script, cluster_address, namespace).split()
        tasks += [(edition, line) for line in sent]
    (tmp_path / "tasks").write_bytes(pickle.dumps(tasks))
    assert python_output("-c", WORKER, tmp_path / "tasks") == f"{len(tasks)}\n"


WORKER = """
import pathlib, pickle, sys
tokens, tasks = set(), []
for edition, sent in pickle.loads(pathlib.Path(sys.argv[1]).read_bytes()):
    function, known, result, new = pickle.loads(bytes.fromhex(sent))
    assert function(known) == result, function
    tasks.append((edition, function, new))
for edition, function, new in tasks * 2:
    assert function(new).edition() == edition
    tokens.add(function(new).token)
print(len(tokens))
"""

APP = """
import dataclasses, os

@dataclasses.dataclass
class Row:
    token: bytes

@cache.cached
def load(row):
    return Row(os.urandom(8))
"""


REGISTRATION = """
import tiercluster
tiercluster.register_type(Row, parts=[bytes], encode=lambda row: [row.token], decode=Row)
"""


@pytest.mark.parametrize("more", ["", REGISTRATION], ids=["plain", "registered"])
def test_a_run_keeps_its_classes_when_another_becomes_the_main_module(
    cluster_address: str, namespace: str, more: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As with two visitors of a Streamlit app."""
    cache = Client(cluster_address, namespace=namespace, timeout=60)
    runs: list[Any] = [ModuleType("__main__"), ModuleType("__main__")]
    for run in runs:
        monkeypatch.setitem(sys.modules, "__main__", run)
        run.cache = cache
        exec(APP + more, vars(run))  # noqa: S102
    with cache:
        rows = [run.load(run.Row(b"")) for run in runs * 2]
    assert [type(row) for row in rows] == [run.Row for run in runs * 2]
    assert len({row.token for row in rows}) == 1


SENDER = """
import dataclasses, os, sys, cloudpickle, tiercluster
cache = tiercluster.Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
{}
print(cloudpickle.dumps((task, argument, task(argument))).hex())
"""
RECEIVER = """
import pickle, sys
task, argument, result = pickle.loads(bytes.fromhex(sys.argv[1]))
print(vars(task(argument)) == vars(result), type(task.refresh(argument)) is type(result))
"""
TASKS = {
    "a method that names its class": """
@dataclasses.dataclass
class Box:
    token: bytes
    @cache.cached
    def filled(self, size):
        return Box(os.urandom(size))
task, argument = Box(b"").filled, 8
""",
    "attributes of functions": """
Box = dataclasses.dataclass(type("Box", (), {"__annotations__": {"token": bytes}}))
unnamed = cache.cached(lambda: unnamed.size)
@cache.cached
def task(size):
    return Box(os.urandom(size + task.size + unnamed()))
argument = task.size = unnamed.size = 8
""",
    "a registered class": """
class Box:
    def __init__(self, token):
        self.token = token
tiercluster.register_type(Box, parts=[bytes | None], encode=lambda box: [box.token], decode=Box)
@cache.cached
def task(box):
    return Box(os.urandom(8))
argument = Box(None)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", TASKS)
def test_a_task_arrives_whole(cluster_address: str, namespace: str, name: str) -> None:
    sent = python_output("-c", SENDER.format(TASKS[name]), cluster_address, namespace)
    assert python_output("-c", RECEIVER, sent) == "True True\n"
