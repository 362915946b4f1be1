"""A global that a function changes is left out of the key if it cannot affect the result."""

from __future__ import annotations

import pytest

from tests.harness.projects import Project

# Uses of the global n that cannot affect the result x, and uses that can.
HARMLESS = {
    "printed": "n += 1; print(f'call {n}')",
    "logged": "n += 1; log.info('call %d', n)",
    "printed now and then": """
        n += 1
        if n % 100 == 0:
            print(n, file=sys.stderr)
    """,
    "a pause": "time.sleep(max(0, n - time.time())); n = time.time()",
    "a pause if necessary": """
        wait = n - time.time()
        if wait > 0:
            time.sleep(wait)
        n = time.time()
    """,
}
HARMFUL = {
    "assigned": "n += 1; x = n",
    "assigned twice": "n += 1; y = x = n",
    "in a condition": "n += 1; x = 1 if n > 1 else 2",
    "an early return": """
        n += 1
        if n > 1:
            return 0
    """,
    "an else": """
        n += 1
        if n > 1:
            print(n)
        else:
            x = 0
    """,
    "a loop": """
        n += 1
        for _ in range(n):
            x += 1
    """,
    "printed to a buffer": "n += 1; out = io.StringIO(); print(n, file=out); x = out.getvalue()",
    "in a lambda": "n += 1; x = (lambda: n)()",
}


@pytest.mark.parametrize("use", HARMLESS | HARMFUL)
def test_a_global_that_only_goes_into_messages_and_pauses_is_left_out(
    project: Project, use: str
) -> None:
    program = """
        import io, logging, sys, time
        from caches import RUNS, cache

        log = logging.getLogger(__name__)
        n = 0

        @cache.cached
        def f(x):
            global n
            RUNS.append(x)
            $use
            return x
    """
    app = project.load(program, use=(HARMLESS | HARMFUL)[use])
    app.f(0), app.f(0)
    assert (len(app.RUNS) == 1) == (use in HARMLESS)
