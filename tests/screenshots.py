"""Takes the screenshots of the dashboard in docs/images: `./dev python -m tests.screenshots`.

Three real nodes serve reads for a minute, while one disk fails and recovers, a tier is drained, and
another disk fails for good. Needs Chromium.
"""

from __future__ import annotations

import base64
import random
import tempfile
import time
from pathlib import Path

from tests import ROOT
from tests.harness.browser import FOUND, Browser
from tests.harness.cluster import ClusterUnderTest
from tiercluster import Client

IMAGES = ROOT / "docs" / "images"
FILES = {"light": "page.png", "dark": "page-dark.png"}
WIDTH, SCALE, MARGIN = 1080, 1.5, 16
SIZES = {"hot": "1MiB", "warm": "2MiB", "cold": "64MiB"}  # so that all three hold something
KEYS, READS_PER_S = 8000, 100
STEP_S = 16  # of traffic before and after each command
STORY = (
    "fault inject n1/cold --kind eio --for 8",
    "tier drain n3/warm --wait",
    "fault inject n2/cold --kind eio",
)
EXPECTED = {"n2/cold": "DOWN", "n3/warm": "DRAINED"}


def value() -> bytes:
    """2 KiB that compress to about half."""
    return random.randbytes(1024).hex().encode()


def read_for(seconds: float, cache: Client) -> None:
    """Low numbers are popular, and a few keys are new."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        cache.get_or_set(f"report:{int(1.2 * KEYS * random.random() ** 4)}", value)
        time.sleep(1 / READS_PER_S)


def save_screenshots(browser: Browser) -> None:
    """From the headline down to the legend of the tiers."""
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
        cluster.client(on_error="miss") as cache,
    ):
        cluster.wait_until_stable()
        cache.set_many({f"report:{number}": value() for number in range(KEYS)})
        browser.open(f"http://127.0.0.1:{cluster.ports['n1'].http}/", WIDTH, 1000)
        read_for(STEP_S, cache)
        for command in STORY:
            done = cluster.order(*command.split())
            assert done.code == 0, done.err
            read_for(STEP_S, cache)
        unusual = {ref: state for ref, state in cluster.states().items() if state != "UP"}
        if unusual != EXPECTED:
            raise SystemExit(f"expected {EXPECTED}, found {unusual}: try again on a quiet machine")
        save_screenshots(browser)


if __name__ == "__main__":
    main()
