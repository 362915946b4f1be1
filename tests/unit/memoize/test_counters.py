"""A global that a function changes is left out of the key if it cannot affect the result."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project

from .programs import program

SELF_CONTAINED = {
    "n += 1; print(f'call {n}')": True,
    "n += 1; log.info('call %d', n)": True,
    "n += 1\n if n % 100 == 0: print(n, file=sys.stderr)": True,
    "time.sleep(max(0, n - time.time())); n = time.time()": True,
    "wait = n - time.time()\n if wait > 0: time.sleep(wait)\n n = time.time()": True,
    "n += 1; x = n": False,
    "n += 1; y = x = n": False,
    "n += 1; x = 1 if n > 1 else 2": False,
    "n += 1\n if n > 1: return 0": False,
    "n += 1\n if n > 1: print(n)\n else: x = 0": False,
    "n += 1\n for _ in range(n): x += 1": False,
    "n += 1; out = io.StringIO(); print(n, file=out); x = out.getvalue()": False,
    "n += 1; x = (lambda: n)()": False,
}


@pytest.mark.parametrize("body", SELF_CONTAINED)
def test_a_global_that_only_goes_into_messages_and_pauses_is_left_out(
    project: Project, body: str
) -> None:
    app = project.load(program("import io, sys, time\nn = 0", f"global n\n {body}\n return x"))
    app.f(), app.f()
    assert (len(app.RUNS) == 1) == SELF_CONTAINED[body]
