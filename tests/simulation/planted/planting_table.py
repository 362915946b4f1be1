"""Prints a table of the planted bugs: what finds each, and in how many worlds.

python -m tests.simulation.planted.planting_table [NAME ...]      all bugs: some 6 minutes

What each seed finds goes to stderr. The last of them is the seed to give the `Bug`.
"""

from __future__ import annotations

import sys

from .bugs import BUGS, found_in
from .planting import COPIES

MAX_WORLDS = 200  # worlds, from seed 0


def invariant_cell(name: str) -> str:
    """List the invariants that find the bug, and those that are turned off for it."""
    bug = BUGS[name]
    mute = "all of copies" if bug.mute == COPIES else ", ".join(bug.mute)
    found = " or ".join(sorted(bug.found))
    return f"{found} (mute: {mute})" if mute else found


def worlds(name: str) -> str:
    """Return the number of worlds, from seed 0, until the expected invariant finds the bug."""
    for seed in range(MAX_WORLDS):
        found = found_in(name, seed)
        print(f"seed {seed}: {found or 'nothing'}", file=sys.stderr)
        if found in BUGS[name].found:
            return str(seed + 1)
    return f"more than {MAX_WORLDS}"


def main() -> None:
    print("| planted | found by | worlds |\n| --- | --- | --- |")
    for name in sys.argv[1:] or BUGS:
        print(f"| {name} | {invariant_cell(name)} | {worlds(name)} |", flush=True)


if __name__ == "__main__":
    main()
