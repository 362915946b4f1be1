"""Warns if the calls of a function all write the same file, which makes them miss.

A result is valid only while the files that its run wrote are unchanged. So each such call discards
the result of the one before. Only the user can tell whether the file is more than a scratch file.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from tiercluster.common.recent import Recent
from tiercluster.memoize.caveats import Caveat
from tiercluster.memoize.hidden_inputs import untracked_option
from tiercluster.memoize.inputs.traces import Input, Kind, Root
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.errors import listed
from tiercluster.platforms.paths import os_path

MAX_OUTPUTS: Final = 256  # that are remembered for each function

_OVERWRITES: Final = "does not use its stored results, because each call overwrites {}"


class _Write(NamedTuple):
    """The hash of a call's arguments, and the contents that it has left in a file."""

    arguments: str
    states: tuple[bytes, ...]


_last_writes: WeakKeyDictionary[DefaultKeys, Recent[str, _Write]] = WeakKeyDictionary()


def warn_about_overwritten_outputs(
    scheme: DefaultKeys, call: Call, inputs: Iterable[Input]
) -> None:
    """Note the files that a run has written, and warn about those that another call had written."""
    overwritten = []
    for output in inputs:
        if output.kind is not Kind.OUTPUT:
            continue
        name = os.fsdecode(output.name)
        if output.root is Root.HOME:
            name = os_path.join(output.root, name)

        last_writes = _last_writes.setdefault(scheme, Recent(MAX_OUTPUTS))
        last = last_writes.get(name)
        if last and last.arguments != call.group_prefix and last.states != output.states:
            overwritten.append(name)
        last_writes.put(name, _Write(call.group_prefix, output.states))

    if overwritten:
        remedy = (
            "Give each call a file of its own. If nothing reads the file after the call, pass "
            f"{untracked_option(overwritten)} instead"
        )
        scheme.settings.caveats.add(Caveat(_OVERWRITES, listed(overwritten), remedy))
