"""A headless Chromium that opens one page, driven through its debugging pipe.

with Browser(tmp_path) as browser:
    browser.open("http://127.0.0.1:7901/", width=390)
    assert browser.run("document.title")
"""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

FOUND = shutil.which("chromium") or shutil.which("google-chrome")
# A name for the loopback address that the browser takes for another machine. Over plain HTTP, its
# pages are therefore not a secure context.
OTHER_MACHINE = "dashboard.test"
FLAGS = (
    f"--host-resolver-rules=MAP {OTHER_MACHINE} 127.0.0.1",
    "--no-proxy-server",
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--hide-scrollbars",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
    *(("--no-sandbox",) if os.geteuid() == 0 else ()),
)
WAIT_TIMEOUT_S = 60.0


def _pipe() -> tuple[int, int]:
    """Return the pipe's ends, numbered above the two descriptors that the browser uses."""
    low = os.pipe()
    read, write = (fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 10) for end in low)
    for end in low:
        os.close(end)
    return read, write


class Browser:
    """A Chromium process, which keeps its profile in a new ``directory``.

    Attributes:
        problems: The errors that the page logged, and the addresses that it requested.
    """

    def __init__(self, directory: Path) -> None:
        assert FOUND is not None
        read, self._write = _pipe()
        self._read, write = _pipe()

        def place() -> None:
            os.dup2(read, 3)  # where Chromium looks for its commands
            os.dup2(write, 4)

        self._process = subprocess.Popen(
            [FOUND, *FLAGS, f"--user-data-dir={directory}"],
            pass_fds=(3, 4),
            preexec_fn=place,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(read)
        os.close(write)
        self._buffer = b""
        self._count = 0
        self._session = ""
        self.problems: list[str] = []
        self.asked: list[str] = []
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.call(f"{domain}.enable")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._write)
        os.close(self._read)

    def call(self, method: str, **params: Any) -> Any:
        """Send one command of the DevTools protocol."""
        self._count += 1
        message = {"id": self._count, "method": method, "params": params}
        if self._session:
            message["sessionId"] = self._session
        os.write(self._write, json.dumps(message).encode() + b"\0")
        while (answer := self._next()).get("id") != self._count:
            self._note(answer)
        assert "error" not in answer, answer
        return answer["result"]

    def _next(self) -> Any:
        while b"\0" not in self._buffer:
            part = os.read(self._read, 2**20)
            assert part, "the browser has ended"
            self._buffer += part
        message, _, self._buffer = self._buffer.partition(b"\0")
        return json.loads(message)

    def _note(self, event: Any) -> None:
        match event.get("method"):
            case "Network.requestWillBeSent":
                self.asked.append(event["params"]["request"]["url"])
            case "Runtime.exceptionThrown":
                self.problems.append(str(event["params"]["exceptionDetails"]))
            case "Log.entryAdded" if event["params"]["entry"]["level"] == "error":
                self.problems.append(event["params"]["entry"]["text"])

    def open(
        self, url: str, width: int = 1280, height: int = 800, *, is_dark: bool = False
    ) -> None:
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self.call("Emulation.setEmulatedMedia", features=[scheme])
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 500,
        )
        self.call("Page.navigate", url=url)

    def run(self, script: str) -> Any:
        """Evaluate a JavaScript expression and return its value, awaiting a promise."""
        done = self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in done, done["exceptionDetails"]
        return done["result"].get("value")

    def wait_for(self, script: str, is_wanted: Callable[[Any], bool] = bool) -> Any:
        """Wait until an expression has the wanted value, and return it."""
        until = time.monotonic() + WAIT_TIMEOUT_S
        while not is_wanted(value := self.run(script)):
            assert time.monotonic() < until, f"{script} is {value!r}"
            time.sleep(0.1)
        return value
