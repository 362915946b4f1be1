"""A worker that is not forked runs the files as they are now, and not the code in the key."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import pytest

from tests.harness.process import python_output
from tests.harness.projects import fill

JOB = """
    import multiprocessing, os, pathlib, sys
    from concurrent import interpreters
    import tiercluster

    sys.dont_write_bytecode = True  # It would hide an edit within the same second.
    import prices, rates

    cache = tiercluster.local(sys.argv[1])

    def start_pool(method):
        return multiprocessing.get_context(method).Pool(1)

    def edit(name, old, new):
        path = pathlib.Path(name)
        path.write_text(path.read_text().replace(old, new))

    @cache.cached(persist=True)
    def total(amount):
        print("computing", end=" ")
        $body

    if __name__ == "__main__":
        exec(sys.argv[2])
"""
PRICES = """
    import os
    import rates

    def gross(amount):
        return amount + rates.TAX + int(os.environ.get("SURCHARGE", 0)) + 0
"""
POOL = """
    with multiprocessing.get_context("$method").Pool(1) as pool:
        return pool.apply(prices.gross, [amount])
"""
FORK, FORK_SERVER, SPAWN = (fill(POOL, method=name) for name in ("fork", "forkserver", "spawn"))
JOBLIB = """
    import joblib
    return joblib.Parallel(2)([joblib.delayed(prices.gross)(amount)])[0]
"""
INTERPRETER = """
    interpreter = interpreters.create()
    interpreter.exec("import sys; sys.path.append('.'); sys.dont_write_bytecode = True")
    result = interpreter.call(prices.gross, amount)
    interpreter.close()
    return result
"""
PRINT = "print(total(100))"

needs_fork = pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
slow = pytest.mark.slow


class Shop:
    """A project in the working directory, whose program runs in a new process each time."""

    def __init__(self, cache: Path) -> None:
        self._cache = cache

    def write(self, body: str) -> None:
        Path("pyproject.toml").write_text('[project]\nname = "shop"\n')
        Path("job.py").write_text(fill(JOB, body=body))
        Path("prices.py").write_text(fill(PRICES))
        Path("rates.py").write_text("TAX = 10\n")

    def run(self, main: str = PRINT, **variables: str) -> str:
        output = python_output("job.py", self._cache, main, **variables)
        return " ".join(output.split())


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    (tmp_path / "shop").mkdir()
    monkeypatch.chdir(tmp_path / "shop")
    return Shop(tmp_path / "cache")


@pytest.mark.parametrize(
    "body",
    [SPAWN, pytest.param(JOBLIB, marks=slow), pytest.param(INTERPRETER, marks=slow)],
    ids=["spawn", "joblib", "interpreter"],
)
def test_the_result_of_an_edit_is_not_served_for_the_old_code(shop: Shop, body: str) -> None:
    shop.write(body)
    assert shop.run(f"edit('prices.py', '+ 0', '+ 5'); {PRINT}") == "computing 115"
    shop.write(body)
    assert shop.run(f"{PRINT}; {PRINT}") == "computing 110 110"


@slow
def test_the_default_of_a_global_that_the_program_overrides_is_an_input(shop: Shop) -> None:
    shop.write(SPAWN)
    assert shop.run(f"rates.TAX = 19; {PRINT}") == "computing 110"  # as without the cache
    Path("rates.py").write_text("TAX = 19\n")
    assert shop.run() == "computing 119"


@slow
def test_a_colleague_gets_the_result_whatever_their_other_modules_hold(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.write(SPAWN)
    shop.run()
    Path.cwd().rename("../moved")
    monkeypatch.chdir(shutil.copytree("../moved", "../copy"))
    with Path("job.py").open("a") as file:
        file.write("# a comment\n")
    assert shop.run() == "110"


@slow
@needs_fork
def test_a_comment_does_not_matter_to_forked_workers(shop: Shop) -> None:
    shop.write(FORK)
    shop.run()
    Path("rates.py").write_text("TAX = 10  # percent\n")
    assert shop.run() == "110"


@slow
@needs_fork
@pytest.mark.parametrize("body", [FORK_SERVER, JOBLIB], ids=["forkserver", "joblib"])
def test_a_result_from_an_old_environment_is_not_stored(shop: Shop, body: str) -> None:
    shop.write(body)
    main = f"{PRINT}; os.environ['OTHER'] = '1'; total(1); os.environ['SURCHARGE'] = '7'; {PRINT}"
    assert shop.run(main) == "computing 110 computing computing 110"  # as without the cache
    assert shop.run("print(total(1))") == "11"
    assert shop.run(SURCHARGE="7") == "computing 117"


@slow
@needs_fork
def test_a_result_from_the_old_modules_of_a_fork_server_is_not_stored(shop: Shop) -> None:
    shop.write(FORK_SERVER)
    main = (
        "edit('prices.py', '+ 0', '+ 5'); start_pool('forkserver').apply(int); "
        f"edit('prices.py', '+ 5', '+ 0'); {PRINT}"
    )
    shop.run(main)
    assert shop.run() == "computing 110"


@slow
def test_a_file_whose_name_a_worker_concatenates_is_an_input(shop: Shop) -> None:
    shop.write(SPAWN)
    prices = "def gross(amount):\n    with open(hex(amount) + '.txt') as file: return file.read()\n"
    Path("prices.py").write_text(prices)
    for text in ("old", "newer"):
        Path("0x64.txt").write_text(text)
        assert shop.run() == f"computing {text}"
