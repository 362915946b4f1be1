"""Each function of the corpus hits in a second process, locally and on three nodes."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

import pytest

from tests.harness.pages import DOCS

from .scores import GROUPS, OURS, Bench, Verdict, bench_in, row

pytestmark = pytest.mark.slow

# The cases that are computed again, and why. Whoever mends one removes it here.
MISSES = {
    "closeness_centrality": "NetworkX replaces the function's code in its first call",
    "compare_means": "its result holds a module, which cannot be pickled",
    "complaints": "a global holds a hash map, whose order differs in each process",
    "expand": "SymPy's globals hold mpmath's contexts, which cannot be hashed",
    "gnm_random_graph": "NetworkX replaces the function's code in its first call",
    "highlight": "it changes its formatter",
    "parse_amount": "it changes its global registry of units",
    "parse_sentence": "its key differs in each process",
    "primefactors": "SymPy's globals hold mpmath's contexts, which cannot be hashed",
    "propagate": "the state of its argument is in the order of a set",
}


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bench]:
    with bench_in(tmp_path_factory.mktemp("corpus")) as made:
        yield made


@pytest.mark.parametrize("group", GROUPS)
def test_only_the_decorator_is_needed(group: str, request: pytest.FixtureRequest) -> None:
    title, library = GROUPS[group]
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed: uv pip install --group corpus")
    scores = request.getfixturevalue("bench").scores(group, OURS)
    surprises = [
        f"{case} {verdict.value} with {cache}. {said}"
        for case, by_cache in scores.items()
        for cache, (verdict, said) in by_cache.items()
        if verdict is not (Verdict.MISSES if case in MISSES else Verdict.HITS)
    ]
    assert not surprises, "\n".join(surprises)
    assert row(title, [*scores.values()], OURS) in (DOCS / "concepts/benchmarks.md").read_text()
