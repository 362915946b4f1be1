"""Waiting for a processor, a library's pool or the GIL is not waiting for a server."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tiercluster.common import stopwatch
from tiercluster.platforms.waits import Delays, read_delays

RIVALS = range(30)
IDLE = dict.fromkeys(RIVALS, 0.0)
BUSY = dict.fromkeys(RIVALS, 0.002)
CASES = {
    "a server": (1, Delays(0.0, IDLE, 0.0), None),
    "a streamed answer": (50, Delays(0.0, IDLE, 0.0), None),
    "a server, among busy threads": (3, Delays(0.0, BUSY, 0.0), None),
    "a server, while others use the pool": (3, Delays(0.0, BUSY, 0.1), None),
    "a server, while threads end": (1, Delays(0.0, {}, 9.0), None),
    "a processor": (1, Delays(0.06, IDLE, 0.0), 0.002),
    "a pool": (1, Delays(0.0, IDLE, 0.2), 0.062),
    "the GIL": (12, Delays(0.0, BUSY, 0.0), 0.002),
    "perhaps the GIL": (12, Delays(0.0, IDLE | {0: 0.06}, 0.0), 0.06),
}


@pytest.mark.parametrize("awaited", CASES)
def test_only_an_unexplained_delay_is_a_wait(awaited: str, monkeypatch: pytest.MonkeyPatch) -> None:
    waits, delays, busy_s = CASES[awaited]
    monkeypatch.setattr(sys, "getswitchinterval", lambda: 0.005)  # a test of `start` lowers it
    monkeypatch.setattr(stopwatch, "cpu_time", [0.002, 0.0].pop)
    monkeypatch.setattr(stopwatch, "wait_count", [waits, 0].pop)
    monkeypatch.setattr(stopwatch, "read_delays", [delays, Delays(0.0, IDLE, 0.0)].pop)
    assert stopwatch.Stopwatch(is_thorough=True).busy_s(0.062) == pytest.approx(busy_s)


def test_the_rivals_are_the_other_python_threads() -> None:
    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(threading.get_native_id).result()
        rivals = read_delays().rivals_s
    assert (other in rivals) == (sys.platform == "linux")
    assert threading.get_native_id() not in rivals
