"""The state machine of the tier map: the next state depends only on the state and the command.

Pure and total: no clock, no I/O, no randomness, and no decodable command makes it raise. Every
member applies the same commands in the same order, and local settings have no influence, so all
members hold the same map. ``digest``, a hash chain over the effective commands, proves it.

`apply` takes a command through three steps:

    handle    the command's handler checks its conditions, and returns a `Verdict` with the new map;
              the `Guard` refuses what would take too many tiers out of service
    normalize derive the consequences: members go DOWN, begin to backfill, or begin to serve
    commit    version and digest advance, changed members and tiers are stamped with version and
              proposer, events record the changes, and an outcome records the result

A proposal may be lost, late or repeated. So a command names the incarnation, generation or version
for which it is true, and is stale under any other.

Start with `dispatch.py`, which names the rule for each command. The rules are in one module for
each subject, and `verdicts.py` has what they share.
"""

from .dispatch import apply, apply_frame, outcome_of
from .guard import refusal_of_exclusion, refusal_of_slow
from .quotas import NAMESPACE_ID, namespace_id

__all__ = [
    "apply",
    "apply_frame",
    "outcome_of",
    "refusal_of_slow",
    "refusal_of_exclusion",
    "NAMESPACE_ID",
    "namespace_id",
]
