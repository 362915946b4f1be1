"""The state of the request for one part of a call. `attempt` drives it."""

from __future__ import annotations

from tiercluster.cluster.routing.router import Router
from tiercluster.tiermap import Member, NodeState, Tier

from .operation import Operation, Part, fits_one_message, split


class Asking:
    """One part of the operation, and the state of its request."""

    __slots__ = (
        "began", "cold", "doubt", "hopped", "incarnation", "link_epoch", "node", "not_before",
        "part", "polls", "prior", "repeat_at", "repeats", "rid", "said", "shed", "stamp", "tries",
        "was_up",
    )  # fmt: skip

    def __init__(self, part: Part) -> None:
        self.part = part
        self.node: str | None = None  # the node asked; None: waiting
        self.incarnation = ""
        self.was_up = True  # according to the map, when the node was asked
        self.cold = 0  # generation of the node's cold tier when it was asked
        # Node, incarnation and cold generation that may have applied an earlier request of this
        # part.
        self.doubt: tuple[str, str, int] | None = None
        # Id of an earlier request that a node may have applied before it went down or lost the key.
        self.prior = 0
        self.began = 0.0  # send time of the first request that may have been applied
        self.link_epoch = 0
        self.hopped = False  # the request ``rid`` was sent on more than one connection
        self.rid = 0
        self.stamp = 0  # the deadline as first sent, ms on the node's clock
        self.tries = 0
        self.repeats = 0  # how often the request ``rid`` was sent again
        self.repeat_at = 0.0
        self.not_before = 0.0
        self.shed = 0
        self.polls = False  # it waits for a node that was not ready
        self.said = ""  # why the last try was not applied

    def sent(self, node: str, rid: int, link_epoch: int, now: float) -> None:
        """Record that it was sent; with the same ``rid`` as before, it was repeated."""
        if rid != self.rid and not self.prior:
            self.began = now
        self.repeats = self.repeats + 1 if rid == self.rid else 0
        self.hopped = rid == self.rid and (self.hopped or link_epoch != self.link_epoch)
        self.node, self.rid, self.link_epoch = node, rid, link_epoch
        self.tries += 1

    def is_gone(self, member: Member | None) -> bool:
        """Whether the process that was asked has ended; ``member``: its node's record in the map. A
        node that was not UP when asked (by an operator restoring it, say) can still answer."""
        if not self.was_up:
            return False
        if member is None or member.state is not NodeState.UP:
            return True
        return member.incarnation != self.incarnation

    def note_incarnation(self, member: Member | None) -> None:
        self.incarnation = member.incarnation if member else ""
        self.was_up = member is None or member.state is NodeState.UP
        self.cold = member.tier(Tier.COLD).generation if member else 0

    def doubt_node(self) -> None:
        """Record that the node may have applied the request, regardless of later answers."""
        self.doubt = (self.node or "", self.incarnation, self.cold)

    def may_be_copied(self, operation: Operation, router: Router | None) -> bool:
        """Whether another node may know of the request. In a cluster that has shrunk below three,
        none could vouch for a SET, unless the node asked is the one that left."""
        if router is None or not router.tier_map.may_have_copies:
            return False
        has_left = all(member.id != self.node for member in router.tier_map.present)
        return not operation.is_set or router.tier_map.copies > 1 or has_left

    def name_prior(self, operation: Operation) -> bool:
        """Make the next request refer to this one, because the new owner may have replicated the
        write under this id. All attempts of a SET use the first id. Other writes can refer to only
        one earlier request; returns False if a second one leaves the outcome unknown."""
        if operation.is_set:
            self.prior = self.prior or self.rid
        elif operation.is_write and len(self.part) == 1:
            earlier, self.prior = self.prior, self.rid
            return not earlier or operation.is_repeatable
        return True

    def is_in_doubt(self, node: str, member: Member | None) -> bool:
        """Whether the node may hold the effect of an earlier request for this part without
        remembering the request: it restarted, and its cold tier was kept."""
        if self.doubt is None or member is None:
            return False
        doubted, incarnation, cold = self.doubt
        has_rejoined = doubted == node and incarnation != member.incarnation
        return has_rejoined and cold == member.tier(Tier.COLD).generation

    def why_late(self) -> str:
        return f"{self.node} got the request after its deadline (overloaded node or slow network)"


def split_by_owner(asks: list[Asking], operation: Operation, router: Router) -> list[Asking]:
    """Split the waiting parts by owner, each small enough for one message."""
    kept = [ask for ask in asks if ask.node is not None]
    for ask in asks:
        if ask.node is None:
            kept.extend(_pieces(ask, operation, router))
    return kept


def _pieces(ask: Asking, operation: Operation, router: Router) -> list[Asking]:
    fits = fits_one_message(operation)
    pieces: list[Asking] = []
    for indices in router.by_owner(operation.keys, ask.part).values():
        whole = tuple(indices)
        for part in (whole,) if fits else split(operation, whole):
            piece = Asking(part)
            piece.tries, piece.shed, piece.began = ask.tries, ask.shed, ask.began
            piece.not_before, piece.said = ask.not_before, ask.said
            piece.doubt, piece.prior, piece.polls = ask.doubt, ask.prior, ask.polls
            pieces.append(piece)
    return pieces
