"""The errors raised when no member answers."""

from __future__ import annotations

from tiercluster.cluster.errors import DeadlineExceeded, TierclusterError, Unavailable

from .connection import Link


def no_map(links: list[Link]) -> TierclusterError:
    answering = [link.address for link in links if link.is_ready]
    if answering:
        return DeadlineExceeded(
            f"{', '.join(answering)} answers, but the cluster has not formed yet: "
            "too few voters are up, or etcd is unreachable"
        )
    return DeadlineExceeded(f"no answer in time from {', '.join(link.address for link in links)}")


def nobody(links: list[Link]) -> TierclusterError:
    said = next((link.refusal for link in links if link.refusal is not None), None)
    if said is not None:
        return said
    where = ", ".join(link.address for link in links)
    objection = next(
        (f": it answers, but {link.objection}" for link in links if link.objection), ""
    )
    return Unavailable(f"no member reachable at {where}{objection}")
