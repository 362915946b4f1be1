"""Whole programs with cached functions, which are edited, moved and run again."""

from __future__ import annotations

import ast
import os
import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.harness.process import WAIT_TIMEOUT_S, environment
from tests.harness.program_parts import HEAD, OUTSIDE_PARTS, PARTS, Part, filled
from tests.harness.projects import Project, fill
from tests.harness.seeds import seeds
from tiercluster import Client

EDITS = 25  # of each program
DRAWN = [*PARTS.values(), *2 * [*OUTSIDE_PARTS.values()]]
EXPECTED = "its argument 'rows'"  # in the warning about the one part that changes it
# One part starts `cat`. A function that starts an undeclared program runs without the cache.
OPTIONS: dict[str, Any] = {"timeout": WAIT_TIMEOUT_S, "untracked": ["program:cat"]}
NOTES = ("", "# a comment", "'A docstring.'", "'''Another\n\ndocstring.'''  # and more")
# The cached result, the plain one, and whether the first had to be computed.
OUTCOME = "(RUNS.clear(), f(), bool(RUNS), f.__wrapped__())[1:]"


@pytest.fixture
def caches(cluster_address: str, namespace: str) -> str:
    """The source of the module ``caches``."""
    source = f"""
        import logging
        from tiercluster import Client

        cache = Client({cluster_address!r}, namespace={namespace!r}, **{OPTIONS!r})
        logging.getLogger("tiercluster").addFilter(lambda r: {EXPECTED!r} not in r.getMessage())
    """
    return fill(source)


def run_script(script: Path, *args: str, hash_seed: int = 0) -> str:
    """What it prints. It must not warn."""
    done = subprocess.run(
        [sys.executable, "-B", script, *args],
        env=environment(PYTHONHASHSEED=str(hash_seed)),
        cwd=script.parent,
        capture_output=True,
        text=True,
        timeout=8 * WAIT_TIMEOUT_S,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


@contextmanager
def kernel(directory: Path) -> Iterator[Any]:
    """A function that is like `run_script` for a cell in a real kernel."""
    from jupyter_client.manager import KernelManager

    manager = KernelManager(transport="ipc", connection_file=str(directory / "k.json"))
    manager.start_kernel(cwd=str(directory), env=environment(IPYTHONDIR=str(directory)))
    client = manager.client()

    def run(cell: str) -> str:
        told: list[Any] = []
        reply = client.execute_interactive(
            cell, timeout=4 * WAIT_TIMEOUT_S, output_hook=told.append
        )
        assert reply["content"]["status"] == "ok", reply["content"]
        streams = [message["content"] for message in told if message["msg_type"] == "stream"]
        assert all(stream["name"] == "stdout" for stream in streams), streams
        return "".join(stream["text"] for stream in streams)

    try:
        client.start_channels()
        client.wait_for_ready(4 * WAIT_TIMEOUT_S)
        yield run
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


# --- random edits ---------------------------------------------------------------------------------


@dataclass
class Piece:
    name: str
    part: Part
    below: list[Piece]
    value: int = 1
    note: str = ""

    def filled(self, text: str) -> str:
        below = ", ".join(piece.filled(piece.part.read) for piece in self.below)
        return filled(text, self.name, self.value, f"[{below}]", self.note)

    @property
    def source(self) -> str:
        return "# above\n" * len(self.note) + self.filled(self.part.definition)

    def reach(self) -> set[str]:
        return {self.name}.union(*(piece.reach() for piece in self.below))


CACHED_FUNCTION = """
    RUNS = []

    @cache.cached
    def f():
        NOTE
        RUNS.append(1)
        return repr((VALUE, BELOW))
"""


class Program:
    """Ten pieces that read earlier ones, and the cached function ``f``."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.pieces: list[Piece] = []
        for at, part in enumerate(self.chance.choices(DRAWN, k=10)):
            count = min(at, 2) if "BELOW" in part.definition else 0
            self.pieces.append(Piece(f"p{at}", part, self.chance.sample(self.pieces, count)))
        read_by_f = self.chance.sample(self.pieces[4:], 3)
        self.pieces.append(Piece("f", Part(CACHED_FUNCTION, ""), read_by_f))

    def files(self) -> tuple[str, dict[str, str]]:
        """The main file, and the module that has the first half of the pieces."""
        sources = [piece.source for piece in self.pieces]
        main = "\n".join([HEAD, "from lower import *", *sources[5:]])
        return main, {"lower.py": "\n".join([HEAD, *sources[:5]])}

    def check_edits(self, run: Any) -> None:
        """``run`` takes the edited piece and whether its number changed. It returns `OUTCOME`."""
        before, _, _ = run(None, False)
        for number in range(2, 2 + EDITS):
            piece, is_number = self.chance.choice(self.pieces), self.chance.random() < 0.7
            if is_number:
                piece.value = number
            else:
                piece.note = self.chance.choice([note for note in NOTES if note != piece.note])
            matters = is_number and piece.name in self.pieces[-1].reach()
            cached, has_run, plain = run(piece, is_number)
            assert (cached, has_run, cached != before) == (plain, matters, matters), piece.source
            before = cached


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 50))
def test_random_edits_of_modules(
    seed: int,
    cluster_address: str,
    namespace: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each run is from another checkout."""
    monkeypatch.chdir(tmp_path)
    for at in range(10):
        monkeypatch.setenv(f"EDITED_p{at}", "")  # so that it is removed afterwards
    program = Program(seed)
    with (
        Client(cluster_address, namespace=namespace, **OPTIONS) as cache,
        Project(tmp_path, cache) as project,
    ):
        program.check_edits(lambda *_: eval(OUTCOME, vars(project.load(*program.files()))))  # noqa: S307
    assert all(EXPECTED in warning for warning in caplog.messages)


@pytest.mark.parametrize("seed", seeds(0, 10, first=100))
def test_random_edits_of_a_script(seed: int, caches: str, tmp_path: Path) -> None:
    """Each run is a new process."""
    program = Program(seed)

    def run(*_: object) -> Any:
        main, others = program.files()
        for name, text in {
            "run.py": f"{main}\nprint({OUTCOME})",
            "caches.py": caches,
            **others,
        }.items():
            (tmp_path / name).write_text(text)
        hash_seed = program.chance.randrange(1000)
        return ast.literal_eval(run_script(tmp_path / "run.py", hash_seed=hash_seed))

    program.check_edits(run)


@pytest.mark.parametrize("seed", seeds(0, 4, first=200))
def test_random_edits_of_notebooks(seed: int, caches: str, tmp_path: Path) -> None:
    """Only the edited cell is run again, or one that changes its value in place."""

    def run(piece: Piece | None, is_number: bool) -> Any:
        if piece is None:
            for source in (HEAD, *(piece.source for piece in program.pieces)):
                cell(source)
        elif is_number and " = VALUE" in piece.part.change and program.chance.random() < 0.5:
            cell(piece.filled(piece.part.change))
        else:
            cell(piece.source)
        return ast.literal_eval(cell(f"print({OUTCOME})"))

    (tmp_path / "caches.py").write_text(caches)
    with kernel(tmp_path) as cell:
        for program in map(Program, range(5 * seed, 5 * seed + 5)):
            program.check_edits(run)


# --- notebooks and workers ------------------------------------------------------------------------


AUTORELOAD = """
    %load_ext autoreload
    %autoreload 2
"""


@pytest.mark.slow
def test_a_notebook_counts_by_its_directory_and_follows_autoreload(
    caches: str, tmp_path: Path
) -> None:
    template = """
        $caches
        import os

        @cache.cached
        def f():
            return $result
    """
    source = fill(template, caches=caches)
    told = []
    for name in "aba":
        home = tmp_path / name
        home.mkdir(exist_ok=True)
        (home / "steps.py").write_text(fill(source, result=1))
        with kernel(home) as cell:
            cell(fill(source, result="os.getpid()"))
            told.append(cell("print(f())"))

            cell(fill(AUTORELOAD))
            assert cell("from steps import f; print(f())") == "1\n"
            cell("pass")
            (home / "steps.py").write_text(fill(source, result=22))
            assert cell("print(f())") == "22\n"
    assert told[0] == told[2] != told[1]


@pytest.mark.slow
def test_imported_names_follow_every_kind_of_edit_under_autoreload(
    caches: str, tmp_path: Path
) -> None:
    steps = """
        $caches
        import dataclasses, functools

        def logged(function):
            @functools.wraps(function)
            def wrapper(): return function()
            return wrapper

        @logged
        def helper(): return $helper

        @dataclasses.dataclass
        class Job:
            $decorator
            def run(self): return $method

        $decorator
        def f(job, x=$default): return $body, x, helper(), job.run()
    """
    caller = """
        from steps import Job, cache, f

        @cache.cached
        def outer():
            return f(Job())

        outer()
    """
    numbers = dict.fromkeys(("body", "default", "helper", "method"), 0)
    file = tmp_path / "steps.py"
    file.write_text(fill(steps, caches=caches, decorator="@cache.cached", **numbers))
    wrong = []
    with kernel(tmp_path) as cell:
        cell(fill(AUTORELOAD))
        cell(fill(caller))
        for decorator in ("@cache.cached", "@cache.cached(version=2)", "", "@cache.cached"):
            for edited in ("helper", "body", "helper", "default", "method"):
                numbers[edited] += 1
                later = file.stat().st_mtime + 2  # a .pyc goes by whole seconds
                file.write_text(fill(steps, caches=caches, decorator=decorator, **numbers))
                os.utime(file, (later, later))

                now = tuple(numbers.values())
                told = cell("print(f(Job()), outer(), hasattr(f, 'explain'))")
                if told != f"{now} {now} {bool(decorator)}\n":
                    wrong.append((decorator, edited, told))
    assert not wrong


@pytest.mark.slow
def test_bound_methods_follow_autoreload(caches: str, tmp_path: Path) -> None:
    steps = """
        $caches
        import dataclasses, types

        @dataclasses.dataclass
        class Job:
            @cache.cached
            def run(self): return $n

            @classmethod
            @cache.cached
            def make(cls): return $n

            bound = types.MethodType(cache.cached(lambda self: $n), 0)
    """
    caller = """
        from steps import Job, cache

        run = Job().run

        @cache.cached
        def outer():
            return run()

        outer()
    """
    file = tmp_path / "steps.py"
    file.write_text(fill(steps, caches=caches, n=1))
    with kernel(tmp_path) as cell:
        cell(fill(AUTORELOAD))
        cell(fill(caller))
        for number in (22, 333):
            file.write_text(fill(steps, caches=caches, n=number))
            told = cell("print(run(), outer(), Job.make(), Job.bound())")
            assert told.split() == [str(number)] * 4


@pytest.mark.slow
def test_a_worker_that_gets_copies_of_a_script_derives_the_same_keys(
    caches: str, tmp_path: Path
) -> None:
    script = """
        $head
        import cloudpickle, subprocess, sys

        tasks = []
        $tasks
        subprocess.run([sys.executable, "-c", $worker], input=cloudpickle.dumps(tasks))
    """
    task = """
        $definition

        @cache.cached
        def fX(): return $read

        tasks.append(($kind, fX, fX.key_for()))
    """
    worker = """
        import pickle, sys

        tasks = pickle.load(sys.stdin.buffer)
        print([kind for kind, f, key in tasks if f.key_for() != key])
    """
    unpicklable = ("beside a lock", "lru_cache", "singledispatch", "cached_property", "subclass")
    parts = {kind: part for kind, part in PARTS.items() if kind not in unpicklable}
    tasks = ""
    for at, (kind, part) in enumerate(parts.items()):
        source = fill(task, definition=part.definition, read=part.read, kind=repr(kind))
        tasks += filled(source, f"p{at}", 1)

    (tmp_path / "caches.py").write_text(caches)
    (tmp_path / "run.py").write_text(
        fill(script, head=HEAD, tasks=tasks, worker=repr(fill(worker)))
    )
    assert run_script(tmp_path / "run.py") == "[]\n"


# --- pipelines as tutorials write them ------------------------------------------------------------

PANDAS = """
import numpy as np
import pandas as pd

DATA = Path(__file__).resolve().parent / "data"
TYPES = {"sex": "category", "age": np.float32, "survived": pd.Int64Dtype()}
BINS, MIN_FARE = [0, 18, 65, np.inf], 2
START = pd.Timestamp("1912-04-10")

@cache.cached
def load():
    print("ran")
    return pd.read_csv(DATA / "people.csv", dtype=TYPES)

def with_groups(df):
    logger.info("%d rows", len(df))
    return df.assign(group=lambda d: pd.cut(d["age"], BINS), day=START + pd.Timedelta(days=1))

@cache.cached
def summarize(df, agg=np.sum):
    print("ran")
    df = df.dropna().query("fare > @MIN_FARE").pipe(with_groups)
    return df.pivot_table(values="fare", index="group", columns="sex", observed=True).apply(agg)

def main():
    return summarize(load()).to_dict()
"""
POLARS = """
import polars as pl
import polars.selectors as cs

SCHEMA = {"sex": pl.Enum(["f", "m"]), "age": pl.Int16}
IS_ADULT = pl.col("age") >= 18

def mean_of(name: str) -> pl.Expr:
    return pl.col(name).mean().alias(f"mean {name}")

@cache.cached
def load(path):
    print("ran")
    return pl.scan_csv(path, schema_overrides=SCHEMA).filter(IS_ADULT).collect()

@cache.cached
def summarize(df, measure):
    print("ran")
    return df.group_by("sex").agg(measure, mean_of("age"), cs.numeric().max()).sort("sex")

def main():
    return summarize(load(Path(__file__).parent / "data/people.csv"), mean_of("fare")).rows()
"""
SCIKIT_LEARN = """
import pandas as pd
from sklearn.compose import ColumnTransformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import accuracy_score
from sklearn.model_selection import GridSearchCV, StratifiedKFold, train_test_split
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

NUMERIC = ["age", "fare"]
preprocessor = ColumnTransformer([
    ("num", make_pipeline(SimpleImputer(strategy="median"), StandardScaler()), NUMERIC),
    ("cat", OneHotEncoder(handle_unknown="ignore"), ["sex"]),
])
param_grid = {"classifier__alpha": [0.1, 1.0]}
cv = StratifiedKFold(2, shuffle=True, random_state=0)

@cache.cached
def split(path):
    print("ran")
    df = pd.read_csv(path)
    return train_test_split(df.drop(columns="survived"), df["survived"], random_state=0)

@cache.cached(serializer="pickle")
def train(classifier, X, y):
    print("ran")
    clf = Pipeline([("preprocessor", preprocessor), ("classifier", classifier)])
    return GridSearchCV(clf, param_grid, cv=cv).fit(X, y)

@cache.cached
def evaluate(model, X, y, metric=accuracy_score):
    print("ran")
    return metric(y, model.predict(X))

def main():
    X_train, X_test, y_train, y_test = split(Path("data/people.csv"))
    return evaluate(train(LogisticRegression(), X_train, y_train), X_test, y_test)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "steps", [PANDAS, POLARS, SCIKIT_LEARN], ids=["pandas", "polars", "sklearn"]
)
def test_a_pipeline_hits_from_another_checkout(steps: str, caches: str, tmp_path: Path) -> None:
    module = """
        $caches
        from pathlib import Path

        logger = logging.getLogger(__name__)
        $steps
    """
    script = """
        import steps
        print(steps.main(), steps.main())
    """
    outputs = []
    for at, rows in enumerate((40, 40, 41)):
        home = tmp_path / f"checkout{at}"
        (home / "data").mkdir(parents=True)
        people = [f"{'fm'[n % 2]},{2 * n + 1},{n * 1.5},{n % 3 % 2}\n" for n in range(rows)]
        (home / "data/people.csv").write_text("sex,age,fare,survived\n" + "".join(people))
        (home / "steps.py").write_text(fill(module, caches=caches, steps=steps))
        (home / "run.py").write_text(fill(script))
        outputs.append(run_script(home / "run.py", hash_seed=at))
    count = steps.count("@cache.cached")
    assert [output.count("ran\n") for output in outputs] == [count, 0, count]
    assert outputs[0].endswith(outputs[1])


UNORDERED = """
from caches import cache
from pygments.token import Token
import kit

class Node:
    def __init__(self, parent, name):
        self.parent, self.about, self.children = parent, {"names": [[name]]}, set()
        if parent:
            parent.children.add(self)
    def __hash__(self): return hash(self.about["names"][0][0])

class Own(kit.Base): pass

ROOT = Node(None, "root")
[Node(Node(ROOT, name), "leaf") for name in "abcdef"] and None

@cache.cached
def f(kind):
    print("ran")
    return len(ROOT.children), kind in Token.Name, Own.rules["a"]

f(Token.Name.Function.Magic)
"""
KIT = """
class Base:
    rules = {}
    def __init_subclass__(cls): cls.rules = dict.fromkeys(set("abcdef"))
"""


@pytest.mark.slow
def test_no_key_follows_the_hash_seed(tmp_path: Path, caches: str) -> None:
    (tmp_path / "kit-1.dist-info").mkdir()
    files = {"kit-1.dist-info/RECORD": "kit.py,,", "kit.py": KIT, "caches.py": caches}
    for name, text in (files | {"job.py": UNORDERED}).items():
        (tmp_path / name).write_text(text)
    runs = [run_script(tmp_path / "job.py", hash_seed=seed) for seed in (1, 2, 3)]
    assert runs == ["ran\n", "", ""]


@pytest.mark.slow
def test_a_variable_counts_that_the_script_sets_for_a_plugin(tmp_path: Path, caches: str) -> None:
    files = {
        "job.py": """
            import importlib, sys
            from caches import cache
            import config

            config.N = sys.argv[1]

            @cache.cached
            def f(name):
                print("ran")
                return importlib.import_module(name).apply()

            print(f("plugin"))
        """,
        "plugin.py": """
            import config
            def apply(): return config.N
        """,
        "config.py": "N = 0",
        "caches.py": caches,
    }
    for name, text in files.items():
        (tmp_path / name).write_text(fill(text))
    runs = [run_script(tmp_path / "job.py", n) for n in "121"]
    assert runs == ["ran\n1\n", "ran\n2\n", "1\n"]
