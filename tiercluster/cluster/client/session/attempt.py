"""One call, from its first request to its last answer, as a pure state machine.

Each part of the operation (the keys of one owner) goes through

    waiting --send--> asked --OK--> done
       ^                |
       |                +-- STALE_MAP: not applied; is planned again
       |                +-- RETRY: not applied; waits for the node, is planned again
       |                +-- SHED: not applied; waits a moment, is planned again (a retry)
       |                +-- the node is DOWN in a newer map: planned again, as a new request (but
       |                    never applied twice by a node that restarted with its data)
       +----------------+-- silence, or the connection was lost: the same request again (same id,
                            marked as a retry), to the same node, which applies it once

Retries have a budget (`retry_budget`). Once it is spent, a call that needs a retry fails at once,
and a call whose answer may still come waits for it.

The shell calls `step` whenever something may have changed, and sends what it returns. `answered`
takes the replies. Nothing here touches a socket or a clock; times are monotonic seconds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import assert_never

from tiercluster.cluster.errors import (
    DeadlineExceeded,
    NoQuorum,
    ProtocolError,
    Refused,
    TierclusterError,
    Unauthorized,
    Unavailable,
    UnknownRef,
)
from tiercluster.cluster.protocol.messages import PRIOR_S, Refusal, Reply, Status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.tiermap import Member, NodeState, Tier

from .operations import LookOp, Operation, Part, fits_one_message, split

MAX_SHED = 3  # SHED answers to one part of a call, after which the call fails
MAX_ASKED = 64  # parts of a call that one node has not answered; the others wait
BACKOFF_S = 0.004
MAX_BACKOFF_S = 0.06
SILENCE_S = 0.15  # the shortest wait before a request is repeated; doubles each time
MAX_SILENCE_S = 1.0

_REFUSALS = frozenset(
    {Status.STALE_MAP, Status.RETRY, Status.SHED}
)  # not applied by the node asked last

Reach = Callable[[str], int | None]  # epoch of the connection to a node, None: not usable now


class Attempt:
    """``asks``: the parts that are not done; ``error``: why the call failed, once it has."""

    __slots__ = (
        "_calls",
        "_jitter",
        "_retries",
        "_silence",
        "_unplanned",
        "asks",
        "began",
        "deadline",
        "error",
        "operation",
        "rerouted",
        "retries",
        "rids",
    )

    def __init__(
        self,
        operation: Operation,
        began: float,
        deadline: float,
        jitter: Callable[[], float],
        parts: Iterable[Part] | None = None,
        retries: Retries | None = None,
        calls: int = 0,
    ) -> None:
        """``jitter`` draws from 0 to 1; ``parts``: the keys to ask for, None: all; ``retries``: the
        budget of the session, None: one for this call alone; ``calls``: how many the session has
        made so far."""
        self.operation = operation
        self.began = began
        self.deadline = deadline
        self.rids: list[int] = []  # of all requests sent
        if parts is None:
            parts = [tuple(range(len(operation.keys)))] if operation.keys else []
        self.asks = list(map(Asking, parts))
        self.error: TierclusterError | None = None
        self.retries = 0
        self.rerouted = 0
        self._jitter = jitter
        self._retries = retries or Retries()
        self._calls = calls
        # An open connection loses nothing, so there is no hurry to ask a slow node twice.
        self._silence = min(max((deadline - began) / 3, SILENCE_S), MAX_SILENCE_S)
        self._unplanned = bool(self.asks)

    @property
    def is_done(self) -> bool:
        return not self.asks or self.error is not None

    def fail(self, error: TierclusterError) -> None:
        if self.error is None:
            self.error = error

    def resume(
        self,
        part: Part,
        node: str,
        member: Member | None,
        rid: int,
        link_epoch: int,
        stamp: int,
        now: float,
    ) -> Asking:
        """Add a part that has already been sent, outside this machine."""
        ask = Asking(part)
        self.asks.append(ask)
        ask.note_incarnation(member)
        ask.sent(node, rid, link_epoch, self.began)
        ask.stamp = stamp
        ask.repeat_at = now + self._silence
        self.rids.append(rid)
        return ask

    def follow_up(self, node: str, member: Member | None, rid: int, sent_at: float) -> None:
        """Before the first step: the whole operation was already sent to ``node``, as request
        ``rid``, and may have been applied there before its key moved. ``member``: that node's
        record in the map."""
        if len(self.operation.keys) == 1 or self.operation.is_set:
            self.asks[0].follow_up(node, member, rid, sent_at)

    # --- what to send ---------------------------------------------------------------------------

    def step(self, now: float, router: Router | None, reach: Reach) -> list[Asking]:
        """The parts to send now. Those with ``rid`` 0 need a new id, the others are retries."""
        if self.is_done:
            return []
        if now >= self.deadline:
            self.fail(self._too_late(router))
            return []
        if router is None or isinstance(self.operation, LookOp):
            return []
        for ask in self.asks:
            if ask.node is not None and self._is_lost(ask, router):
                self._reroute(ask, now, router)
        if router.tier_map.ring_version > self.operation.ring_version:
            self._check_serves(router)
        if self.error is not None:
            return []
        if self._unplanned:
            self._plan(router)
        asks = self.asks if len(self.asks) <= MAX_ASKED else self._within_window(router)
        return [ask for ask in asks if self._is_due(ask, now, router, reach)]

    def sent(self, ask: Asking, node: str, rid: int, link_epoch: int, now: float) -> None:
        """Record that the shell has sent this part."""
        ask.sent(node, rid, link_epoch, now)
        self.rids.append(rid)
        ask.repeat_at = now + self._silence * 2 ** min(ask.tries - 1, 5)
        if ask.tries > 1:
            self.retries += 1

    def target(self, ask: Asking, router: Router) -> str | None:
        """The node to ask."""
        if ask.node is not None:
            return ask.node
        return self.operation.node or router.owner_of(self.operation.keys[ask.part[0]])

    def wake_at(self) -> float:
        """When to step again if nothing happens."""
        times = [a.repeat_at if a.node is not None else a.not_before for a in self.asks]
        return min([self.deadline, *[t for t in times if t > 0]])

    def _is_lost(self, ask: Asking, router: Router) -> bool:
        """True if the map says that the node asked will not answer."""
        if ask.is_gone(router.tier_map.member(ask.node or "")):
            return True
        if self.operation.is_write or self.operation.node is not None:
            return False  # may have been applied: wait until the node answers or dies
        return router.owner_of(self.operation.keys[ask.part[0]]) != ask.node

    def _check_serves(self, router: Router) -> None:
        """Its slots are with others now, so the caller must ask these."""
        member = router.tier_map.member(self.operation.node or "")
        if member is None or not member.serves:
            self.fail(Unavailable(f"{self.operation.node} serves no keys any more"))

    def _reroute(self, ask: Asking, now: float, router: Router) -> None:
        self.rerouted += 1
        if self.operation.node is not None:
            self.fail(Unavailable(f"{self.operation.node} went down"))
        ask.doubt_node()
        if ask.may_be_copied(self.operation, router):
            self._name_prior(ask)
        self._forget(ask, now, "its node went down")

    def _name_prior(self, ask: Asking) -> None:
        if not ask.name_prior(self.operation):
            self.fail(
                DeadlineExceeded(
                    "it is not known whether this was applied: two nodes that were asked went down"
                )
            )

    def _forget(self, ask: Asking, now: float, why: str, delay: float = 0.0) -> None:
        """Plan this part again, as a new request."""
        ask.node, ask.rid, ask.stamp = None, 0, 0
        ask.not_before = now + delay
        ask.said = why
        self._unplanned = True

    def _plan(self, router: Router) -> None:
        self._unplanned = False
        if self.operation.node is None:
            self.asks = split_by_owner(self.asks, self.operation, router)

    def _within_window(self, router: Router) -> list[Asking]:
        """The parts that were sent, and those for which their node has room."""
        asks = [ask for ask in self.asks if ask.node is not None]
        asked = Counter[str | None](ask.node for ask in asks)
        for ask in self.asks:
            if ask.node is None and asked[node := self.target(ask, router)] < MAX_ASKED:
                asked[node] += 1
                asks.append(ask)
        return asks

    def _is_due(self, ask: Asking, now: float, router: Router, reach: Reach) -> bool:
        if ask.node is None and now < ask.not_before:
            return False
        node = self.target(ask, router)
        if node is None:
            self._plan_later(ask, now)
            return False
        link_epoch = reach(node)
        if link_epoch is None:
            return False
        if ask.node is None:
            return self._may_poll(ask, node, now) and self._may_ask(
                ask, node, router.tier_map.member(node), now
            )
        return self._may_repeat(ask, link_epoch, now)

    def _may_poll(self, ask: Asking, node: str, now: float) -> bool:
        if ask.polls and not self._retries.may_poll(node, now):
            ask.not_before = self._retries.poll_at(node)
            return False
        return True

    def _may_repeat(self, ask: Asking, link_epoch: int, now: float) -> bool:
        """The first retry on a new connection is free, because the original request was lost."""
        if link_epoch != ask.link_epoch and not ask.repeats:
            return True
        if now < (ask.repeat_at if link_epoch == ask.link_epoch else ask.not_before):
            return False
        if self._retries.spend(self._calls, now):
            return True
        ask.repeat_at = ask.not_before = now + self._silence
        return False

    def _may_ask(self, ask: Asking, node: str, member: Member | None, now: float) -> bool:
        is_late = now - self.began > PRIOR_S
        if ask.prior and is_late and not self.operation.is_repeatable:
            self._unknown(ask, now, "its node went down too long ago to check with a replica")
            return False
        if not self.operation.is_repeatable and ask.is_in_doubt(node, member):
            self._unknown(ask, 0.0, f"{node} restarted with its data")
            return False
        ask.note_incarnation(member)
        return True

    def _plan_later(self, ask: Asking, now: float) -> None:
        what = "no such member" if self.operation.node else "no member serves"
        self._forget(ask, now, f"{what} in the newest map", MAX_BACKOFF_S)

    # --- what came back -------------------------------------------------------------------------

    def answered(self, ask: Asking, reply: Reply, now: float) -> None:
        """Take a reply to this part. For STALE_MAP the shell has already taken the new map."""
        if ask not in self.asks:
            return
        status = reply.status
        text = reply.fields.text if isinstance(reply.fields, Refusal) else ""
        if ask.repeats and status is not Status.OK:
            # This answer may come from another process than the first one asked.
            ask.doubt_node()
            is_copied = ask.may_be_copied(self.operation, self.operation.router)
            if ask.hopped and status in _REFUSALS and is_copied:
                # The first process may be gone while its copies remain.
                self._name_prior(ask)
        match status:
            case Status.OK:
                self._take(ask, reply)
            case Status.STALE_MAP:
                delay = BACKOFF_S if ask.tries < 2 else self._backoff(ask)
                self._forget(ask, now, "the map was stale", 0.0 if ask.tries < 2 else delay)
            case Status.RETRY:
                self._forget(ask, now, text or "not ready", self._backoff(ask))
                ask.polls = True
            case Status.SHED:
                self._shed(ask, now, text)
            case Status.DEADLINE if ask.repeats and self.operation.is_write:
                # The node forgets a write at its deadline: the first request may have been in time.
                self._unknown(ask, now, "the retry reached the node after its deadline")
            case Status.DEADLINE if ask.tries < 2:  # its clock is known now
                self._forget(ask, now, ask.why_late(), BACKOFF_S)
            case Status.DEADLINE:
                self._again(ask, now, ask.why_late(), BACKOFF_S)
            case Status.UNKNOWN_OUTCOME:
                # A SET tries once more, with the improved estimate of the node's clock.
                self._unknown(ask, now, text, is_final=text == ask.said)
            case Status.MOVED:
                self._moved(ask, now, text)
            case Status.BAD_REQUEST:
                self.fail(self.operation.bad_request(f"{ask.node} refused the request: {text}"))
            case Status.REFUSED:
                self.fail(Refused(text))
            case Status.NO_QUORUM:
                self.fail(NoQuorum(text or "too few voters reach each other"))
            case Status.READ_ONLY:
                self.fail(NoQuorum(text or "quorum is lost, so the cluster is read-only"))
            case Status.UNKNOWN_REF:
                self.fail(UnknownRef(text))
            case Status.FORBIDDEN:
                self.fail(Unauthorized(text or f"{ask.node} does not allow this"))
            case _:
                assert_never(status)

    def _take(self, ask: Asking, reply: Reply) -> None:
        left: Part = ()
        try:
            left = self.operation.read_reply(ask.part, reply)
        except ProtocolError as error:
            self.fail(error)
        self.asks.remove(ask)
        if ask.polls and ask.node is not None:
            self._retries.is_ready(ask.node)
        if left:
            self.asks.append(Asking(left))
            self._unplanned = True

    def _shed(self, ask: Asking, now: float, text: str) -> None:
        ask.shed += 1
        why = f"{ask.node} is shedding load: {text}" if text else f"{ask.node} is shedding load"
        if ask.shed >= MAX_SHED:
            self.fail(Unavailable(why))
        self._again(ask, now, why, self._backoff(ask))

    def _again(self, ask: Asking, now: float, why: str, delay: float) -> None:
        """Plan a retry; fail if the budget is spent."""
        if self.error is None and not self._retries.spend(self._calls, now):
            self.fail(Unavailable(f"{why}; no retry left (the budget is a tenth of all calls)"))
        self._forget(ask, now, why, delay)

    def _moved(self, ask: Asking, now: float, text: str) -> None:
        """The key moved before its new owner had confirmed this write."""
        ask.doubt_node()
        self._name_prior(ask)
        self._forget(ask, now, text, self._backoff(ask))

    def _unknown(self, ask: Asking, now: float, text: str, is_final: bool = True) -> None:
        if self.operation.is_set:
            self._name_prior(ask)
        if not self.operation.is_repeatable or (self.operation.is_set and is_final):
            self.fail(DeadlineExceeded(f"it is not known whether this was applied: {text}"))
        self._again(ask, now, text, self._backoff(ask))

    def _backoff(self, ask: Asking) -> float:
        limit: float = min(BACKOFF_S * 2 ** min(ask.tries, 5), MAX_BACKOFF_S)
        return limit * (0.5 + 0.5 * self._jitter())

    # --- the end --------------------------------------------------------------------------------

    def _too_late(self, router: Router | None) -> TierclusterError:
        if router is None:
            return DeadlineExceeded("no member has answered in time")
        asked = [ask.node for ask in self.asks if ask.node is not None]
        if asked:
            return DeadlineExceeded(f"no answer in time from {', '.join(sorted(set(asked)))}")
        why = next((ask.said for ask in self.asks if ask.said), "")
        if why:
            return Unavailable(f"timed out after {self.deadline - self.began:.3g} s: {why}")
        node = self.target(self.asks[0], router)
        return DeadlineExceeded(f"no connection in time to {node}")


# --- Asking ---------------------------------------------------------------------------------------
# The state of the request for one part of a call. `attempt` drives it.


class Asking:
    """One part of the operation, and the state of its request."""

    __slots__ = (
        "began",
        "cold",
        "doubt",
        "hopped",
        "incarnation",
        "link_epoch",
        "node",
        "not_before",
        "part",
        "polls",
        "prior",
        "repeat_at",
        "repeats",
        "rid",
        "said",
        "shed",
        "stamp",
        "tries",
        "was_up",
    )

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

    def follow_up(self, node: str, member: Member | None, rid: int, sent_at: float) -> None:
        self.note_incarnation(member)
        self.doubt, self.prior, self.began = (node, self.incarnation, self.cold), rid, sent_at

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


# --- Retry budget ---------------------------------------------------------------------------------
# The budget for retries, and one poller at a time for a node that is not ready.
#
# A retry repeats the same work after silence, a lost connection, or an answer that the node is
# overloaded. Retries are at most RETRY_SHARE of all calls, beyond a small reserve, so a failing
# cluster is not hit with a multiple of its load. Corrections of the route (a newer map, a node that
# went down) are not retries. Nor is waiting for a node that is not ready yet: one call per node
# asks again every POLL_S, and the others wait for its answer.
#
# Pure; times are monotonic seconds. Belongs to one session, and so to one thread.

RETRY_SHARE = 0.1  # of all calls
RESERVE = 10.0  # retries at the start, so that a client with few calls may retry, too
RESERVE_PER_S = 0.5  # refills the reserve, however few calls there are
MAX_SAVED = 100.0  # the most retries saved up: those of a thousand calls
POLL_S = 0.02


class Retries:
    """``denied`` counts the retries refused for lack of budget."""

    def __init__(self) -> None:
        self._saved = RESERVE
        self._calls = 0
        self._at = float("-inf")
        self._poll_at: dict[str, float] = {}
        self.denied = 0

    def spend(self, calls: int, now: float) -> bool:
        """Take one retry from the budget; False if it is spent. ``calls``: all calls made so
        far."""
        self._save(calls, now)
        if self._saved < 1.0:
            self.denied += 1
            return False
        self._saved -= 1.0
        return True

    def _save(self, calls: int, now: float) -> None:
        if self._saved < RESERVE:
            passed_s = max(0.0, now - self._at) if self._at > float("-inf") else 0.0
            self._saved = min(RESERVE, self._saved + RESERVE_PER_S * passed_s)
        self._saved = min(MAX_SAVED, self._saved + RETRY_SHARE * (calls - self._calls))
        self._calls, self._at = calls, now

    def may_poll(self, node: str, now: float) -> bool:
        """Whether a call may poll a node that was not ready; at most one does per POLL_S."""
        if now < self._poll_at.get(node, now):
            return False
        self._poll_at[node] = now + POLL_S
        return True

    def poll_at(self, node: str) -> float:
        """When the next call may ask it."""
        return self._poll_at.get(node, 0.0)

    def is_ready(self, node: str) -> None:
        """A call that had to wait was answered: the others may go at once."""
        self._poll_at.pop(node, None)
