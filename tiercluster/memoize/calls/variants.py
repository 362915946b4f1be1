"""Which of its few keys a call uses, once a result of its function has failed its trace.

Colleagues whose files differ for good would replace each other's result at each run. So a call has
several *slots*, each with a key of its own. Only the first is read until such a failure is seen.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from tiercluster.calls.api import Api
from tiercluster.memoize.inputs.traces import unpacked
from tiercluster.memoize.keys.default_keys import Call, DefaultKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.store.operations import GetOp
from tiercluster.store.steps import FileWork, Procedure

SLOTS: Final = 4


def chosen(api: Api, trust: Trust, default: DefaultKeys, call: Call) -> Procedure[Call]:
    """The call in the slot whose result is a hit here. Without one, in the slot for a new result:
    that of an earlier one from this place, or a free one, or else one that the place decides, so
    that the results of hosts that are gone do not stay for ever."""
    calls = [default.in_slot(call, slot) for slot in range(SLOTS)]
    yield (read := GetOp(api.space.encode_keys([one.key for one in calls])))
    entries = yield from api.valid_entries(read, read.until)
    place = default.surroundings.place()
    own = []
    for slot in sorted(entries):
        if not (data := entries[slot].metadata.trace):
            return calls[slot]
        if (trace := unpacked(data)) is None:
            continue
        if not (yield FileWork(partial(trust.objections, calls[slot], data, trace))):
            return calls[slot]
        own += [slot] if trace.place == place else []
    free = [slot for slot in range(SLOTS) if slot not in entries]
    return calls[(*own, *free, place[0] % SLOTS)[0]]
