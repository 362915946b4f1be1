"""Takes the screenshots of the dashboard in docs/images: `python -m tests.harness.screenshots`.

Three real nodes store 2 GiB of results of cached functions, and serve them while a disk fails.
The functions sleep in place of real work. Needs Chromium, and 8 GB of disk space.
"""

from __future__ import annotations

import base64
import importlib
import random
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.harness.browser import FOUND, Browser
from tests.harness.cluster import ClusterUnderTest
from tiercluster import Client

IMAGES = ROOT / "docs" / "images"
FILES = {"light": "page.png", "dark": "page-dark.png"}
WIDTH = 1080
HEIGHT = 1400
SCALE = 1.5
MARGIN = 16
SIZES = {"hot": "64MiB", "warm": "64MiB", "cold": "16GiB"}  # the defaults on a large disk
TIMEOUT_S = 120
THREADS = 32
PAUSE_S = 0.1  # between two reads
STEP_S = 10  # of reads, between two looks at the dashboard
REPAIR_S = 400  # the longest wait for the other nodes to restore the replicas
BROKEN = "n2/cold"
RESULTS = {"load_month": 12, "train_model": 8, "extract_text": 600}  # by function
PIPELINE = """
import time
from numpy.random import default_rng

def load_month(month):
    time.sleep(30)
    return default_rng(month).random(17_000_000)

def train_model(seed):
    time.sleep(40)
    return default_rng(seed).random(6_000_000)

def extract_text(number):
    time.sleep(1)
    return default_rng(number).bytes(200_000).hex()
"""

Call = Callable[[], object]


def cached_calls(cache: Client, directory: str) -> list[Call]:
    """Import the pipeline as a user's module, and return one call for each of its results."""
    Path(directory, "pipeline.py").write_text(PIPELINE)
    sys.path.insert(0, directory)
    pipeline = importlib.import_module("pipeline")
    calls: list[Call] = []
    for name, count in RESULTS.items():
        function = cache.cached(getattr(pipeline, name))
        calls += [partial(function, number) for number in range(count)]
    return calls


def run_all(calls: Sequence[Call], threads: int) -> None:
    with ThreadPoolExecutor(threads) as pool:
        for _ in pool.map(lambda call: call(), calls):
            pass


def read_for(seconds: float, calls: Sequence[Call]) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        random.choice(calls)()
        time.sleep(PAUSE_S)


def read_until_repaired(browser: Browser, calls: Sequence[Call]) -> None:
    """Keep reading until the broken disk is the only problem that the dashboard shows."""
    for _ in range(REPAIR_S // STEP_S):
        read_for(STEP_S, calls)
        headline = browser.run("document.getElementById('headline').textContent")
        print(headline, flush=True)
        if headline == f"{BROKEN} is down":
            return
    raise SystemExit("the cluster has not settled: try again on a quiet machine")


def save_screenshots(browser: Browser) -> None:
    """Save the page from the headline down to the legend of the tiers."""
    bottom = browser.run("document.getElementById('legend').getBoundingClientRect().bottom")
    browser.call("Emulation.setScriptExecutionDisabled", value=True)  # both show the same moment
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": round(bottom) + MARGIN, "scale": SCALE}
    for scheme, name in FILES.items():
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        browser.call("Emulation.setEmulatedMedia", features=features)
        picture = browser.call("Page.captureScreenshot", clip=clip)["data"]
        (IMAGES / name).write_bytes(base64.b64decode(picture))
        print(IMAGES / name)


def main() -> None:
    if FOUND is None:
        raise SystemExit("this needs chromium or google-chrome on the PATH")
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        Browser(Path(directory, "profile")) as browser,
        ClusterUnderTest(Path(directory, "cluster"), sizes=SIZES) as cluster,
        cluster.client(timeout=TIMEOUT_S) as cache,
    ):
        cluster.wait_until_stable()
        calls = cached_calls(cache, directory)
        run_all(calls, THREADS)
        run_all(calls, threads=2)
        browser.open(f"http://127.0.0.1:{cluster.ports['n1'].http}/", WIDTH, HEIGHT)
        read_for(STEP_S, calls)
        done = cluster.order("fault", "inject", BROKEN, "--kind", "eio")
        assert done.code == 0, done.err
        read_until_repaired(browser, calls)
        browser.wait_for("!document.getElementById('functions').hidden")
        save_screenshots(browser)


if __name__ == "__main__":
    main()
