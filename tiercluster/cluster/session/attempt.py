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
from tiercluster.cluster.routing.router import Router
from tiercluster.cluster.wire import PRIOR_S, Refusal, Reply, Status
from tiercluster.tiermap import Member

from .asking import Asking, split_by_owner
from .operation import LookOp, Operation, Part
from .retry_budget import Retries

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
        "_calls", "_jitter", "_retries", "_silence", "_unplanned", "asks", "began", "deadline",
        "error", "operation", "rerouted", "retries", "rids",
    )  # fmt: skip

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

    def resume(self, part: Part, node: str, member: Member | None, rid: int, link_epoch: int,
               stamp: int, now: float) -> Asking:  # fmt: skip
        """Add a part that has already been sent, outside this machine."""
        ask = Asking(part)
        self.asks.append(ask)
        ask.note_incarnation(member)
        ask.sent(node, rid, link_epoch, self.began)
        ask.stamp = stamp
        ask.repeat_at = now + self._silence
        self.rids.append(rid)
        return ask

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
            self.fail(DeadlineExceeded("it is not known whether this was applied: two nodes that "
                                       "were asked went down"))  # fmt: skip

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
            left = self.operation.take(ask.part, reply)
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
