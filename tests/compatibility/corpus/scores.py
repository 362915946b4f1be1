"""Runs a group twice, in two interpreters, and judges each case under each cache."""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from tests import ROOT
from tests.harness.cluster import with_keys
from tests.harness.process import environment, output_of

from . import service
from .cases import SECRET, SERVICE, write_inputs
from .program import CLUSTER, LOCAL, NONE, Observation, path_of

GROUP_TIMEOUT_S = 1800
# For each module of `groups`, its row in the table, and one library that only the extra installs.
GROUPS = {
    "learning": ("Models and statistics", "xgboost"),
    "networks": ("Neural networks", "transformers"),
    "tables": ("Tables, arrays and pictures", "duckdb"),
    "applications": ("Services, settings and plain classes", "omegaconf"),
    "checkouts": ("Libraries as editable installs", "networkx"),
    "unseen": ("Twenty from other libraries", "skimage"),
}
OURS = (LOCAL, CLUSTER)
SETTINGS = {
    "HF_HUB_OFFLINE": "1",
    "NO_PROXY": "127.0.0.1",
    "OMP_NUM_THREADS": "1",  # a fork has none of its parent's threads
    "OPENBLAS_NUM_THREADS": "1",
    "PYTHONPATH": str(ROOT),
}


class Verdict(Enum):
    HITS = "hits"
    MISSES = "misses"
    RAISES = "raises"
    WRONG = "is wrong"


class Score(NamedTuple):
    """``said``: the error, or else the warnings of the first run."""

    verdict: Verdict
    said: str


class Bench(NamedTuple):
    """Where the programs run, and their environment."""

    root: Path
    env: Mapping[str, str]

    def scores(self, group: str, caches: Sequence[str]) -> dict[str, dict[str, Score]]:
        """By case and cache."""
        first = self._run(group, 1, [NONE, *caches])
        second = self._run(group, 2, caches)
        cases = sorted({path.name.partition(",")[0] for path in first.iterdir()})
        return {
            case: {cache: _score(first, second, case, cache) for cache in caches} for case in cases
        }

    def _run(self, group: str, number: int, caches: Sequence[str]) -> Path:
        directory = self.root / f"{group}{number}"
        directory.mkdir()
        command = [sys.executable, "-m", f"{__package__}.program", group, str(directory), *caches]
        env = {**self.env, "PYTHONHASHSEED": str(number)}
        output_of(command, env, GROUP_TIMEOUT_S, self.root / "inputs")
        return directory


@contextmanager
def bench_in(root: Path) -> Iterator[Bench]:
    """With three nodes that require credentials."""
    for name in ("inputs", "cluster"):
        (root / name).mkdir()
    write_inputs(root / "inputs")
    with (
        service.serving() as url,
        with_keys(root / "cluster") as cluster,
    ):
        cluster.wait_until_stable()
        env = environment(
            TIERCLUSTER_CACHED="on",  # some cases have no key; a bug shows as a missing hit
            TIERCLUSTER_CLUSTER=cluster.addresses,
            TIERCLUSTER_CREDENTIALS=str(root / "cluster/keys/clients/web"),
            XDG_STATE_HOME=str(root / "state"),
            **{SERVICE: url, SECRET: secrets.token_hex(32), **SETTINGS},
        )
        yield Bench(root, env)


def _score(first: Path, second: Path, case: str, cache: str) -> Score:
    true = _read(first, case, NONE)
    assert len(set(true.values)) > 1, f"{case} must have two results without a cache: {true}"
    assert true.runs, f"the runs of {case} are not seen"
    cold, warm = _read(first, case, cache), _read(second, case, cache)
    if error := cold.error or warm.error:
        return Score(Verdict.RAISES, error)
    said = " ".join(cold.warnings or warm.warnings)
    if true.values != cold.values or true.values != warm.values:
        return Score(Verdict.WRONG, said)
    return Score(Verdict.MISSES if warm.runs else Verdict.HITS, said)


def _read(directory: Path, case: str, cache: str) -> Observation:
    return Observation(*json.loads(path_of(directory, case, cache).read_text()))


def row(title: str, scores: Sequence[Mapping[str, Score]], caches: Sequence[str]) -> str:
    """A line of the table: the number of cases, and of those that hit under each cache."""
    hits = [sum(score[cache].verdict is Verdict.HITS for score in scores) for cache in caches]
    return f"| {title} | {' | '.join(map(str, (len(scores), *hits)))} |"
