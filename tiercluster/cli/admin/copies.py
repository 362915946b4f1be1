"""This machine's copies of a cluster's large values, for `status` and `clear --copies`."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from tiercluster.cli.invocation import Invocation
from tiercluster.common.units import short_size
from tiercluster.operations.local_directory import LocalDirectory, default_parent
from tiercluster.operations.options import arguments_of_environment

if TYPE_CHECKING:
    from tiercluster.embedded.copies import CopyStore


def describe_copies(number: int, size_bytes: int) -> str:
    """Return the line of `status` about the copies."""
    line = f"copies of a cluster's large values on this machine: {number:,}"
    if number:
        line += f", {short_size(size_bytes)}; `tiercluster clear --copies` removes them"
    return line


@contextmanager
def open_copies(invocation: Invocation) -> Iterator[CopyStore | None]:
    """Yield the store in which this user's clients keep their copies; None if there is none.

    That is the cache that --local or ``TIERCLUSTER_DISK_CACHE`` names, or else the default one.
    """
    named = invocation.local or arguments_of_environment(os.environ).get("disk_cache")
    parent = Path(os.path.realpath(os.path.expanduser(named or default_parent())))
    if not (LocalDirectory(parent).name / "store").exists():
        yield None
        return

    from tiercluster.embedded.copies import CopyStore  # noqa: PLC0415 - it loads SQLite

    with closing(CopyStore(parent, max_bytes=0, shares_size_limit=False)) as store:
        yield store
