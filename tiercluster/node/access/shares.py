"""Divides a node's limited resources, such as memory and connections, among the applications.

    what cannot be taken back    `may_take`: an application always leaves some of it free
    what can                     `holding_more`: at the limit, those that hold more give way

The first is the dynamic threshold, and the second the pushout, of A. K. Choudhury and E. L. Hahne:
Dynamic Queue Length Thresholds for Shared-Memory Packet Switches. IEEE/ACM ToN 6(2), 1998.

``usage`` has the amount of each application, by `Sender.application`. Without credentials there is
only TRUSTED, and both rules come down to the plain limit. See docs/design/connections.md#shares.
"""

from __future__ import annotations

from collections.abc import Mapping

from tiercluster.cluster.protocol.messages import TRUSTED

MAX_USED_TO_FREE_RATIO = 8  # so one application alone gets 8/9 of a limit


def may_take(usage: Mapping[int, int], application: int, limit: int, amount: int = 1) -> bool:
    """Return whether an application may take more of a limited resource, such as connections.

    An application must always leave something for the others. It may hold at most
    MAX_USED_TO_FREE_RATIO times what stays free: with a ratio of 8, a lone application gets about
    800 of 900. Nodes and operators count as the application TRUSTED, which may take all that is
    free.

    Args:
        usage: The amount that each application holds.
        application: The application that asks.
        limit: The total amount of the resource.
        amount: How much more the application wants.
    """
    # Another application may have overshot, as with one large answer. Count it only up to the most
    # that the rule allows (8/9 of the limit), or it would lock everybody else out.
    largest_share = (MAX_USED_TO_FREE_RATIO * limit + 1) // (MAX_USED_TO_FREE_RATIO + 1)
    used = 0
    for holder, held_amount in usage.items():
        is_counted_in_full = holder in (application, TRUSTED)
        used += held_amount if is_counted_in_full else min(held_amount, largest_share)

    free_afterwards = limit - used - amount
    if application == TRUSTED:
        return free_afterwards >= 0
    return usage.get(application, 0) <= MAX_USED_TO_FREE_RATIO * free_afterwards


def holding_more(usage: Mapping[int, int], application: int, amount: int = 1) -> list[int]:
    """Return the applications that use more of a resource than this one would with ``amount`` more.

    The one that uses most comes first.
    """
    wanted_total = usage.get(application, 0) + amount
    larger_users = [other for other, used_amount in usage.items() if used_amount > wanted_total]
    return sorted(larger_users, key=lambda other: usage[other], reverse=True)
