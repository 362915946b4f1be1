"""The source of a module with one cached function, which records its runs."""

from __future__ import annotations

from tests.harness.program_parts import HEAD


def program(above: str, body: str, options: str = "") -> str:
    return (
        f"{HEAD}{above}\nRUNS = []\n@cache.cached({options})\ndef f(x=0):\n RUNS.append(x)\n {body}"
    )
