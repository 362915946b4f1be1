"""Which of its few keys a call uses, once a result of its function has failed its trace.

Colleagues whose files differ for good would replace each other's result at each run. So a call has
several *variants*, each with its own key. Only the first is read until such a failure is seen.
"""

from __future__ import annotations

from functools import partial

from tiercluster.calls.api import Api
from tiercluster.memoize.inputs.traces import unpacked
from tiercluster.memoize.keys.default_keys import Call
from tiercluster.memoize.keys.function_keys import Scheme
from tiercluster.memoize.keys.trust import Trust
from tiercluster.store.operations import GetOp
from tiercluster.store.steps import FileWork, Procedure


def chosen(api: Api, trust: Trust, scheme: Scheme, call: Call) -> Procedure[Call]:
    """Return the variant of a call whose result is a hit here, or else the one for a new result.

    That is the variant of an earlier result from this place, or a free one. Failing both, the place
    decides, so that the results of hosts that are gone do not stay for ever."""
    calls = scheme.variants(call)
    yield (read := GetOp(api.space.encode_keys([one.key for one in calls])))
    entries = yield from api.valid_entries(read, read.until)
    place = scheme.surroundings.place()
    own = []
    for variant in sorted(entries):
        if not (data := entries[variant].metadata.trace):
            return calls[variant]
        if (trace := unpacked(data)) is None:
            continue
        if not (yield FileWork(partial(trust.objections, calls[variant], data, trace))):
            return calls[variant]
        own += [variant] if trace.place == place else []
    free = [variant for variant in range(len(calls)) if variant not in entries]
    usable = own + free
    return calls[usable[0] if usable else place[0] % len(calls)]
