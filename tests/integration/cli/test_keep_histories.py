"""Two colleagues play a random history in git, and know only what tiercluster prints."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from pathlib import Path
from random import Random

import pytest

from tests.harness.projects import fill
from tests.harness.seeds import seeds

from .shop import Shop

APP = """
    import logging
    import tiercluster

    cache = tiercluster.connect()

    @cache.cached
    def $name(x):
        logging.info("$message")
        print("computing", x)
        return x * $factor

    def job(xs):
        print([$name(x) for x in xs])
"""
STEPS = 14


class Colleague:
    """Works in a clone, and pastes a command whenever the diff above it is harmless."""

    def __init__(self, shop: Shop, paid: defaultdict[str, set[int]]) -> None:
        self.shop = shop
        self._paid = paid  # for each text of the program, the arguments that must be hits

    @property
    def text(self) -> str:
        return (self.shop.path / "app.py").read_text()

    def write(self, **changes: object) -> None:
        pattern = r'def (?P<name>\w+)\(x\).*"(?P<message>[\w ]+)"\)\n.*x \* (?P<factor>\d+)'
        blanks = re.search(pattern, self.text, re.DOTALL).groupdict()
        (self.shop.path / "app.py").write_text(fill(APP, **blanks | changes))

    def run(self, xs: list[int]) -> None:
        *computations, values = self.shop.value(f"app.job({xs}) or ''").splitlines()
        factor = int(re.search(r"x \* (\d+)", self.text)[1])
        assert values == str([x * factor for x in xs]), "a wrong value"

        computed = {int(line.split()[1]) for line in computations}
        assert not computed & self._paid[self.text], "paid again"
        self._paid[self.text].update(xs)

    def commit_harmless(self, **changes: object) -> None:
        before = self.text
        self.write(**changes)
        self.shop.commit("Tidy up")
        self.keep_what_looks_harmless()
        self._paid[self.text] |= self._paid[before]

    def keep_what_looks_harmless(self) -> None:
        printed = self.shop.cli("outdated", "app").stdout
        pieces = re.split(r"tiercluster (keep .*)", printed)
        for shown, command in zip(pieces[::2], pieces[1::2], strict=False):
            changed_lines = re.findall(r"(?m)^    [-+](.*)", shown)
            if not any("return" in line for line in changed_lines):
                assert self.shop.cli(*shlex.split(command)).returncode == 0

    def pull(self) -> None:
        self.shop.git("pull", "--ff-only", "origin", "main")

    def push(self) -> None:
        self.shop.git("push", "origin", "main")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", seeds(0, 20))
def test_a_user_who_reads_the_diff_gets_no_wrong_value_and_does_not_pay_twice(
    tmp_path: Path, seed: int
) -> None:
    random = Random(seed)
    origin = Shop(tmp_path, "origin")
    origin.git("init", "--bare", "--initial-branch=main")
    paid = defaultdict[str, set[int]](set)
    colleagues = [Colleague(Shop(tmp_path, name), paid) for name in ("first", "second")]
    for colleague in colleagues:
        colleague.shop.git("init", "--initial-branch=main")
        colleague.shop.git("remote", "add", "origin", str(origin.path))

    first = colleagues[0]
    (first.shop.path / "app.py").write_text(fill(APP, name="ask", message="begin", factor=2))
    first.shop.commit("Begin")
    first.push()
    first.run([1, 2])

    actions = ["reword"] * 3 + ["rename", "fix", "revert", "branch", "branch", "try", "run"]
    for step in range(STEPS):
        colleague = random.choice(colleagues)
        shop = colleague.shop
        colleague.pull()
        xs = random.sample(range(1, 6), 2)
        other_factor = 10 + step

        match random.choice(actions):
            case "reword":
                colleague.commit_harmless(message=f"step {step}")
            case "rename":
                colleague.commit_harmless(name=f"ask_{step}")
            case "fix":
                colleague.write(factor=other_factor)
                shop.commit("Fix a bug")
            case "revert" if shop.git("rev-list", "--count", "HEAD") != "1":
                shop.git("revert", "--no-edit", "HEAD")
            case "branch":
                shop.git("switch", "--create", f"experiment{step}")
                colleague.write(factor=other_factor)
                shop.commit("Experiment")
                colleague.run([1, 2, 3, 4, 5])
                shop.git("switch", "main")
                colleague.commit_harmless(message=f"step {step}")
            case "try":
                colleague.write(factor=other_factor)
                colleague.run([1, 2, 3, 4, 5])
                shop.git("restore", "app.py")
                continue

        colleague.push()
        if random.random() < 0.7:
            colleague.run(xs)

    for colleague in colleagues:
        colleague.pull()
        colleague.run([1, 2, 3, 4, 5])
