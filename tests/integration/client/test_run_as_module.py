"""``python -m shop.embed`` and ``import shop.embed`` share their results."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

MODULE = """
import dataclasses, enum, sys
import tiercluster

cache = tiercluster.local("cache")
SCALE = 2

class Unit(enum.Enum):
    WORDS = 1

@dataclasses.dataclass
class Embedding:
    size: int
    unit: Unit

def offset():
    return 1

@cache.cached
def embed(text, unit):
    print("computing", flush=True)
    return Embedding(len(text) * SCALE + offset(), unit)

def main():
    result = embed("tea", Unit.WORDS)
    assert result == Embedding(3 * SCALE + 1, Unit.WORDS), result

def main_in_worker():
    import joblib
    joblib.Parallel(2)([joblib.delayed(embed)("tea", Unit.WORDS)])

if __name__ == "__main__":
    if "worker" in sys.argv:
        main_in_worker()
    if "twice" in sys.argv:
        import shop.embed
        shop.embed.main()
    main()
"""
JOB = ("-m", "shop.embed")
SERVICE = ("-c", "import shop.embed; shop.embed.main()")


def count_runs(folder: Path, *arguments: str) -> int:
    command = [sys.executable, "-B", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.count("computing")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("first", "second"),
    [(JOB, SERVICE), (SERVICE, JOB), ((*JOB, "twice"), JOB), ((*JOB, "worker"), SERVICE)],
    ids=["job first", "service first", "imported too", "in a worker"],
)
def test_a_job_and_a_service_share_results(
    tmp_path: Path, first: tuple[str, ...], second: tuple[str, ...]
) -> None:
    module = tmp_path / "shop/embed.py"
    module.parent.mkdir()
    module.write_text(MODULE)
    assert [count_runs(tmp_path, *first), count_runs(tmp_path, *second)] == [1, 0]

    module.write_text(MODULE.replace("SCALE = 2", "SCALE = 3"))
    assert count_runs(tmp_path, *JOB) == 1


@pytest.mark.slow
def test_a_function_that_reads_the_modules_name_has_a_result_for_each_name(tmp_path: Path) -> None:
    module = tmp_path / "shop/embed.py"
    module.parent.mkdir()
    module.write_text(MODULE.replace('"computing",', '"computing", __name__,'))
    assert [count_runs(tmp_path, *arguments) for arguments in (JOB, SERVICE, JOB)] == [1, 1, 0]
