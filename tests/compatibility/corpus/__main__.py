"""Prints the table, and on stderr each case that has a fault.

Usage: ``python -m tests.compatibility.corpus [GROUP ...]``.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from .scores import GROUPS, OURS, Verdict, bench_in, row

CACHES = (*OURS, "joblib", "diskcache")


def main(groups: list[str]) -> None:
    lines = [f"| Functions | Count | {' | '.join(CACHES)} |", "| --- |" + " ---: |" * 5]
    everything = []
    with tempfile.TemporaryDirectory() as root, bench_in(Path(root)) as bench:
        for group in groups:
            scores = bench.scores(group, CACHES)
            lines.append(row(GROUPS[group][0], [*scores.values()], CACHES))
            everything += scores.values()
            for case, by_cache in scores.items():
                for cache, (verdict, said) in by_cache.items():
                    if verdict is not Verdict.HITS or said:
                        print(f"{case} {verdict.value} with {cache}. {said}", file=sys.stderr)
    print(*lines, row("**All**", everything, CACHES), sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:] or [*GROUPS])
