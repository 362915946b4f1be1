"""Machines that pass the results of a pipeline to each other in archives."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.harness.process import WAIT_TIMEOUT_S, environment

NOBODY = 65534
# The interpreter may be in root's home.
AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)
PIPELINE = """
import os, sys, numpy, tiercluster
is_remote = "TIERCLUSTER_CLUSTER" in os.environ and sys.argv[1:] != ["local"]
cache = tiercluster.Client.from_env(timeout=60) if is_remote else tiercluster.local()

def numbers(size):  # They do not compress, so they fill a quota.
    return numpy.random.default_rng(size).integers(2**63, size=size)

class Model:
    def __init__(self, size): self.weights = numbers(size)

@cache.cached(tags=["models"])
def fit(size):
    print("computed", size)
    return Model(size)

@cache.cached(ttl=3600)
def load(size):
    print("computed", size)
    return numbers(size)

for size in (10, 300_000, 5_000_000):
    assert (fit(size).weights == load(size)).all() and load(size)[-1] == numbers(size)[-1]
assert [function.results for function in cache.functions()] == [3, 3]
"""
MEASURED = """
import re, sys, tiercluster
with tiercluster.local(sys.argv[2]) as cache:
    getattr(tiercluster, sys.argv[1])(cache, sys.argv[3])
print(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1])
"""


class Machine:
    """A home directory with a checkout, in which commands run."""

    def __init__(self, home: Path, is_stranger: bool = False) -> None:
        self.home, self.checkout = home, home / f"checkout-of-{home.name}"
        (self.checkout / ".git").mkdir(parents=True)
        (self.checkout / "pyproject.toml").write_text('[project]\nname = "models"')
        (self.checkout / "pipeline.py").write_text(PIPELINE)
        self.launcher = AS_NOBODY if is_stranger and os.geteuid() == 0 else ()
        for path in (home, self.checkout) if self.launcher else ():
            os.chown(path, NOBODY, NOBODY)
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.env = environment(HOME=str(home), PATH=path, XDG_CACHE_HOME="", XDG_STATE_HOME="")

    def run(self, command: str, code: int = 0, **env: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [*self.launcher, "sh", "-ec", command],
            cwd=self.checkout,
            env=self.env | env,
            capture_output=True,
            text=True,
            timeout=4 * WAIT_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done


def steps_of(workflow: str) -> str:
    return "\n".join(re.findall(r"- run: (.+)", workflow))
