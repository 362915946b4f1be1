"""One call, from its first request to its last answer, as a pure state machine.

Each subset of the operation's keys (one owner's) is a `Subcall`, and goes through

    waiting --send--> asked --OK--> done
       ^                |
       |                +-- STALE_MAP: not applied; is planned again
       |                +-- RETRY, FENCED: not applied; waits for the node, is planned again
       |                +-- SHED: not applied; waits a moment, is planned again (a retry)
       |                +-- PROCEED, or SHED, to a request for room: is sent whole, or asks again
       |                +-- the node is DOWN in a newer map: planned again, as a new request (but
       |                    never applied twice by a node that restarted with its data)
       +----------------+-- silence, or the connection was lost: the same request again (same id,
                            marked as a retry), to the same node, which applies it once

Retries have a budget (`RetryBudget`). Once it is spent, a call that needs a retry fails at once,
and a call whose answer may still come waits for it.

The timeout bounds the time without progress. So the deadline moves on while a long message or a
handshake is under way, by the round trips of a far member (`allow`), and while a node says that the
request waits its turn (WAITING), unless the call is hurried. Each request carries the deadline as
it is then. A write is not retried after its *horizon*, when the nodes forget it.

The shell calls `step` whenever something may have changed, and sends what it returns. It
reports back through `note_sent` and `note_reply`. Nothing here touches a socket or a clock; times
are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple, assert_never

from tiercluster.cluster.protocol.messages import PRIOR_S, Refusal, Reply, Status
from tiercluster.cluster.protocol.routing import Router
from tiercluster.errors import (
    AccessDenied,
    DeadlineExceeded,
    NoQuorum,
    ProtocolError,
    Refused,
    TierclusterError,
    Unauthorized,
    Unavailable,
    UnknownRef,
)
from tiercluster.operations.interface import Overloaded
from tiercluster.operations.operations import Operation, Patience
from tiercluster.tiermap import Member, NodeState, Tier, TierMap

from .operations import KeyIndices, MapOp, read_reply, router_of, split

MAX_SHED = 3  # SHED answers to one subcall, after which the call fails
MAX_UNKNOWN = 2  # UNKNOWN_OUTCOME answers of one node to one subcall of a SET, after which it fails
MAX_ASKED = 64  # subcalls of a call that one node has not answered; the others wait
MAX_RESTARTS = 3  # after more restarts of a subcall, its progress no longer extends the deadline
MAX_SLOW_TRIES = 16  # the same limit, for all requests of a subcall
MAX_REFUSED_S = 20.0  # the same limit in seconds, for a call that a busy node keeps refusing
MAX_STARVED_S = 3.0  # how late a node that is short of CPU time may be for a costly call
BACKOFF_S = 0.004
MAX_BACKOFF_S = 0.06
SILENCE_S = 0.15  # the shortest wait before a request is repeated; doubles each time
MAX_SILENCE_S = 1.0

RETRY_SHARE = 0.1  # the share of all calls that may be retried
RESERVE = 10.0  # retries at the start, so that a client with few calls may retry, too
RESERVE_PER_S = 0.5  # refills the reserve, however few calls there are
MAX_SAVED = 100.0  # the most retries saved up: those of a thousand calls
POLL_S = 0.02

_NUMBERS = count(1)  # numbers the calls; unlike an `id`, a number is never reused
# These statuses mean that the node asked last has not applied the request.
# After these refusals a call asks again and again, until the node is ready or the map changes.
TRY_AGAIN = frozenset({Status.RETRY, Status.FENCED, Status.MISDIRECTED})
_NOT_APPLIED = TRY_AGAIN | {Status.STALE_MAP, Status.SHED}

Reach = Callable[[str], int | None]  # epoch of the connection to a node, None: not usable now


class Attempt:
    """The state machine of one call, which decides what to send, resend and reroute.

    Attributes:
        subcalls: The groups of keys that are not answered yet. The call succeeds when none is left.
        error: Why the call has failed; None until then. The first error stays.
        deadline: When the call times out. It moves only forward, for slow links (`allow`).
        number: Unique in this process, and higher for later calls.
        told_at: When a node last told the call to wait, or else when the call began.
    """

    __slots__ = (
        "_budget",
        "_calls",
        "_jitter",
        "_progress_at",
        "_quiet_at",
        "_silence",
        "_slack_s",
        "_timeout_s",
        "_unplanned",
        "began",
        "deadline",
        "error",
        "number",
        "operation",
        "rerouted",
        "retries",
        "rids",
        "subcalls",
        "told_at",
    )

    def __init__(
        self,
        operation: Operation,
        began: float,
        deadline: float,
        jitter: Callable[[], float],
        subsets: Iterable[KeyIndices] | None = None,
        budget: RetryBudget | None = None,
        calls: int = 0,
    ) -> None:
        """Begin a call, without sending anything yet.

        Args:
            operation: What to carry out. The results are written into it.
            began: When the call began.
            deadline: When the call times out.
            jitter: Returns a random number from 0 to 1.
            subsets: The indices of the keys to request; None for all keys.
            budget: The session's retry budget; None for a budget of this call alone.
            calls: How many calls the session has made so far.
        """
        self.number = next(_NUMBERS)
        self.operation = operation
        self.began = began
        self.deadline = deadline
        self._progress_at = self.told_at = began
        self._timeout_s = deadline - began
        self._slack_s = 0.0
        self._quiet_at = 0.0  # until then an answer may be behind a long message
        self.rids: list[int] = []  # the ids of all requests sent
        if subsets is None:
            subsets = [tuple(range(len(operation.keys)))] if operation.keys else []
        self.subcalls = list(map(Subcall, subsets))
        self.error: TierclusterError | None = None
        self.retries = 0
        self.rerouted = 0
        self._jitter = jitter
        self._budget = budget or RetryBudget()
        self._calls = calls
        # An open connection loses nothing, so there is no hurry to ask a slow node twice.
        self._silence = min(max((deadline - began) / 3, SILENCE_S), MAX_SILENCE_S)
        self._unplanned = bool(self.subcalls)

    @property
    def is_done(self) -> bool:
        return not self.subcalls or self.error is not None

    @property
    def has_progressed(self) -> bool:
        return self._progress_at > self.began

    @property
    def _is_costly(self) -> bool:
        return self.operation.patience is Patience.COSTLY

    def fail(self, error: TierclusterError) -> None:
        if self.error is None:
            self.error = error

    def succeed(self) -> None:
        """Mark the call as done, because the session has completed it by other means."""
        self.subcalls.clear()

    def allow(self, pace: Pace, now: float) -> None:
        """Give the call more time before it resends or times out, if its connections are slow.

        ``pace`` has their latency and the time of their last progress, from which the timeout then
        counts.
        """
        self._slack_s = pace.slack_s
        self._quiet_at = pace.quiet_at
        self._note_progress(pace.progress_at, now)

    def _note_waiting(self, subcall: Subcall, now: float) -> None:
        """Restart the timeout, because the node says that it is working on the request.

        A hurried call keeps its deadline, and only refrains from repeating the request.
        """
        subcall.postpone(now + self._silence)
        if self.operation.patience is Patience.HURRIED:
            subcall.note_deferred()
        elif not subcall.polls or now < self.began + MAX_REFUSED_S:
            self.told_at = now
            self._note_progress(now, now)

    def _note_progress(self, progress_at: float, now: float) -> None:
        self._progress_at = max(self._progress_at, progress_at)
        due = self._progress_at + self._timeout_s + self._slack_s
        self.deadline = self.operation.until = max(self.deadline, due)
        self.operation.waived_s = min(self.deadline - self._timeout_s, now) - self.began

    # --- what was sent before the attempt began ---------------------------------------------------

    def resume(self, subset: KeyIndices, member: Member | None, sent: Sent, now: float) -> Subcall:
        """Take over a request that was sent before this retry state machine was created.

        Return the `Subcall` that now waits for the reply of ``member``.
        """
        subcall = Subcall(subset)
        subcall.set_horizon(self.deadline)
        self.subcalls.append(subcall)
        subcall.note_incarnation(member)
        subcall.note_sent(sent, self.began, now + self._silence)
        self.rids.append(sent.rid)
        return subcall

    # --- what to send -----------------------------------------------------------------------------

    def step(self, now: float, router: Router | None, reach: Reach) -> list[Subcall]:
        """Advance the call, and return the groups of keys whose requests must be sent now.

        A group with ``rid`` 0 needs a new request id. The others repeat their earlier request.
        """
        if self.is_done:
            return []
        if now >= self.deadline:
            self.fail(self._timeout_error(router))
            return []
        if router is None or isinstance(self.operation, MapOp):
            return []
        for subcall in self.subcalls:
            if subcall.node is not None and self._is_lost(subcall, router):
                self._reroute(subcall, now, router)
        if router.tier_map.ring_version > self.operation.ring_version:
            self._check_serves(router)
        if self.error is not None:
            return []
        if self._unplanned:
            self._plan(router)
        allowed = self.subcalls if len(self.subcalls) <= MAX_ASKED else self._within_window(router)
        return [subcall for subcall in allowed if self._is_due(subcall, now, router, reach)]

    def deadline_for(self, subcall: Subcall, kept_s: float) -> float:
        """Return the deadline to put into the next new request for this group of keys.

        If no earlier request may have been applied, this also fixes how long the nodes must
        recognize retries: until ``kept_s`` after the call's deadline.
        """
        if not subcall.prior:
            subcall.set_horizon(self.deadline + kept_s)
        return min(self.deadline, subcall.horizon)

    def note_sent(self, subcall: Subcall, sent: Sent, now: float) -> None:
        """Record that the subcall's request was sent, and schedule its repetition."""
        subcall.note_sent(sent, now, now + self._silence * 2 ** min(subcall.tries, 5))
        self.rids.append(sent.rid)
        if subcall.tries > 1:
            self.retries += 1

    def target(self, subcall: Subcall, router: Router) -> str | None:
        """Return the node to which the subcall's request goes; None if no member serves."""
        if subcall.node is not None:
            return subcall.node
        return self.operation.node or router.owner_of(self.operation.keys[subcall.subset[0]])

    def wake_at(self, now: float) -> float:
        """Return when `step` must be called again if nothing arrives.

        A subcall that is overdue and still unsent is waiting for its connection, perhaps for the
        whole timeout. It is checked every POLL_S.
        """
        times = [self._repeat_at(s) if s.node is not None else s.not_before for s in self.subcalls]
        return min([self.deadline, *[t if t > now else now + POLL_S for t in times if t > 0]])

    def _repeat_at(self, subcall: Subcall) -> float:
        return max(subcall.repeat_at + self._slack_s, self._quiet_at)

    def _is_lost(self, subcall: Subcall, router: Router) -> bool:
        """Return whether the subcall's node is gone or, for a read, no longer owns the key."""
        if subcall.is_gone(router.tier_map.member(subcall.node or "")):
            return True
        if self.operation.is_write or self.operation.node is not None:
            return False  # may have been applied: wait until the node answers or dies
        return router.owner_of(self.operation.keys[subcall.subset[0]]) != subcall.node

    def _check_serves(self, router: Router) -> None:
        """Fail the call if the node that it addresses has handed its slots to other nodes."""
        member = router.tier_map.member(self.operation.node or "")
        if member is None or not member.serves:
            self.fail(Unavailable(f"{self.operation.node} is no longer serving keys"))

    def _reroute(self, subcall: Subcall, now: float, router: Router) -> None:
        self.rerouted += 1
        if self.operation.node is not None:
            self.fail(Unavailable(f"{self.operation.node} went down"))
        subcall.doubt_node()
        if subcall.may_be_copied(self.operation, router):
            self._name_prior(subcall)
        self._replan(subcall, "its node went down", now)

    def _name_prior(self, subcall: Subcall) -> None:
        if not subcall.name_prior(self.operation):
            self._fail_as_unknown("two nodes went down during the request")

    def _replan(self, subcall: Subcall, why: str, not_before: float) -> None:
        """Abandon the request for this group of keys, and route them anew from ``not_before``."""
        subcall.reset(why, not_before)
        self._unplanned = True

    def _plan(self, router: Router) -> None:
        """Split the unsent keys by their owning node, into groups that each fit one message."""
        self._unplanned = False
        operation = self.operation
        if operation.node is not None:
            return
        waiting = [subcall for subcall in self.subcalls if subcall.node is None]
        self.subcalls = [subcall for subcall in self.subcalls if subcall.node is not None]
        for subcall in waiting:
            for indices in router.by_owner(operation.keys, subcall.subset).values():
                self.subcalls += map(subcall.narrowed, split(operation, tuple(indices)))

    def _within_window(self, router: Router) -> list[Subcall]:
        """Return the groups of keys that may be in flight, at most MAX_ASKED for each node.

        Those already sent come first, and unsent groups fill the remaining places.
        """
        allowed = [subcall for subcall in self.subcalls if subcall.node is not None]
        asked = Counter[str | None](subcall.node for subcall in allowed)
        for subcall in self.subcalls:
            if subcall.node is None and asked[node := self.target(subcall, router)] < MAX_ASKED:
                asked[node] += 1
                allowed.append(subcall)
        return allowed

    def _is_due(self, subcall: Subcall, now: float, router: Router, reach: Reach) -> bool:
        if subcall.node is None and now < subcall.not_before:
            return False
        node = self.target(subcall, router)
        if node is None:
            what = "no such member" if self.operation.node else "no member is serving"
            if router.tier_map.is_stopped and not self.operation.node:
                what = f"{router.tier_map.why_stopped}: {what}"
            self._replan(subcall, f"{what} in the latest map", now + MAX_BACKOFF_S)
            return False
        link_epoch = reach(node)
        if link_epoch is None:
            return False
        if subcall.node is not None:
            return self._may_repeat(subcall, link_epoch, now)
        if subcall.polls and not self._budget.may_poll(node, now):
            subcall.postpone(self._budget.poll_at(node))
            return False
        return self._may_send_anew(subcall, node, router.tier_map.member(node), now)

    def _may_repeat(self, subcall: Subcall, link_epoch: int, now: float) -> bool:
        """Return whether to resend an unanswered request now, and charge the retry budget if so.

        The first retry on a new connection is free, because the original request was lost.
        """
        if link_epoch != subcall.link_epoch and not subcall.repeats:
            return True
        # If a repeated write is refused as late, nothing tells whether the first was applied.
        if link_epoch == subcall.link_epoch and self.operation.is_write and self._is_costly:
            return False
        # The node has reserved memory for only one copy.
        if link_epoch == subcall.link_epoch and subcall.is_reserved:
            return False
        if now < (
            self._repeat_at(subcall) if link_epoch == subcall.link_epoch else subcall.not_before
        ):
            return False
        if self._budget.spend(self._calls, now):
            return True
        subcall.postpone(now + self._silence)
        return False

    def _may_send_anew(
        self, subcall: Subcall, node: str, member: Member | None, now: float
    ) -> bool:
        is_forgotten = now >= subcall.horizon or (
            not self.operation.is_repeatable and now - self.began > PRIOR_S
        )
        if subcall.prior and is_forgotten:
            self._fail_as_unknown("its node went down too long ago to check with a replica")
            return False
        # A restart forgets the ids of requests, but not their effects:
        # 1. The node applies our INCR, and its reply is lost.
        # 2. It stops cleanly, with the counter on its disk, and joins again.
        # 3. It owns the key again, and would count a new request a second time.
        if not self.operation.is_repeatable and subcall.is_in_doubt(node, member):
            self._fail_as_unknown(f"{node} restarted with its data")
            return False
        subcall.note_incarnation(member)
        return True

    # --- what came back ---------------------------------------------------------------------------

    def note_reply(self, subcall: Subcall, reply: Reply, now: float) -> None:
        """Handle the reply for one group of keys: store its results, plan a retry, or fail.

        If the reply brings a newer tier map (STALE_MAP), the caller has already applied that.
        """
        if subcall not in self.subcalls:
            return
        status = reply.status
        if status is Status.WAITING:
            self._note_waiting(subcall, now)
            return
        if subcall.is_asking and status in (Status.PROCEED, Status.SHED):
            self._note_room(subcall, now, is_reserved=status is Status.PROCEED)
            return
        node = subcall.node
        text = reply.fields.text if isinstance(reply.fields, Refusal) else ""
        # A late repetition proves a refusal only while the node would still remember the write.
        # After that, an earlier copy of the request may have been applied and forgotten.
        is_remembered = reply.clock_ms <= subcall.stamp + subcall.kept_ms
        is_refused = status in _NOT_APPLIED or (
            status is Status.DEADLINE and is_remembered and bool(subcall.kept_ms)
        )
        lacks_body = isinstance(reply.fields, Refusal) and reply.fields.lacks_body
        subcall.note_status(status, lacks_body=lacks_body)
        if subcall.repeats and status is not Status.OK:
            # The refusal of a repeated request does not prove that it was never applied:
            # 1. The owner applies our INCR, replicates it, and dies before it replies.
            # 2. A new process listens at its address. We repeat the request there.
            # 3. That process serves no keys yet, and refuses.
            # 4. We send a new request to the next owner, which has the copy from step 1.
            # It would count again, unless the new request names the first as its prior.
            subcall.doubt_node()
            is_copied = subcall.may_be_copied(self.operation, router_of(self.operation))
            if subcall.hopped and is_refused and is_copied:
                self._name_prior(subcall)
        match status:
            case Status.OK:
                self._complete(subcall, reply)
            case Status.STALE_MAP:
                delay = 0.0 if subcall.tries < 2 else self._backoff(subcall)
                self._replan(subcall, "the map was stale", now + delay)
            case Status.RETRY | Status.FENCED | Status.MISDIRECTED:
                self._replan(subcall, text or "not ready", now + self._backoff(subcall))
            case Status.SHED:
                self._shed(subcall, now, text)
            case Status.DEADLINE:
                self._late(subcall, now, is_refused)
            case Status.UNKNOWN_OUTCOME:
                self._unknown(subcall, now, text, subcall.unknown_at.count(node) >= MAX_UNKNOWN)
            case Status.MOVED:  # before the key's new owner had confirmed this write
                subcall.doubt_node()
                self._name_prior(subcall)
                self._replan(subcall, text, now + self._backoff(subcall))
            case Status.PROCEED:
                self.fail(ProtocolError(f"{node} has reserved room that was not asked for"))
            case Status.BAD_REQUEST:
                self.fail(self.operation.bad_request(f"{node} refused the request: {text}"))
            case Status.REFUSED:
                self.fail(Refused(text))
            case Status.NO_QUORUM:
                self.fail(NoQuorum(text or "too few voters can reach each other"))
            case Status.UNKNOWN_REF:
                self.fail(UnknownRef(text))
            case Status.DENIED:
                self.fail(AccessDenied(text))
            case Status.FORBIDDEN:
                self.fail(Unauthorized(text or f"{node} does not allow this"))
            case _:
                assert_never(status)

    def _note_room(self, subcall: Subcall, now: float, *, is_reserved: bool) -> None:
        """Plan the write for which a node has reserved room, or else plan to ask again.

        Neither is a retry. The node is working through its queue, so the timeout starts anew.
        """
        why = f"{subcall.node} is busy with other writes, and has no memory for more"
        self._note_waiting(subcall, now)
        subcall.note_room(is_reserved=is_reserved)
        if is_reserved:
            self._replan(subcall, "", now)
        else:
            self._replan(subcall, why, now + BACKOFF_S)

    def _complete(self, subcall: Subcall, reply: Reply) -> None:
        left: KeyIndices = ()
        try:
            left = read_reply(self.operation, subcall.subset, reply)
        except ProtocolError as error:
            self.fail(error)
        self.subcalls.remove(subcall)
        if subcall.polls and subcall.node is not None:
            self._budget.note_ready(subcall.node)
        if left:
            self.subcalls.append(Subcall(left))
            self._unplanned = True

    def _shed(self, subcall: Subcall, now: float, text: str) -> None:
        why = f"{subcall.node} is shedding load" + (f": {text}" if text else "")
        if subcall.shed >= MAX_SHED:
            self.fail(Overloaded(why))
        self._retry(subcall, now, why, self._backoff(subcall))

    def _late(self, subcall: Subcall, now: float, is_refused: bool) -> None:
        why = f"{subcall.node} got the request after its deadline (overloaded node or slow network)"
        if subcall.reason and self.deadline - now < self._timeout_s / 4:
            why = subcall.reason  # the last of many retries is often late, which explains nothing
        is_prompt = now < subcall.sent_at + SILENCE_S
        if subcall.repeats and self.operation.is_write and not is_refused:
            self._unknown(
                subcall, now, "the retry reached the node after its deadline", is_last_try=True
            )
        elif self._is_costly and self._timeout_s < MAX_STARVED_S and not is_prompt:
            # The node lives, but with the same timeout the next request would be late again.
            self._timeout_s = MAX_STARVED_S
            self._note_progress(now, now)
            self._replan(subcall, why, now)
        elif subcall.tries < 2 or now < self._quiet_at:
            # This retry is free: we now know the node's clock, or a long message was ahead.
            self._replan(subcall, why, now + BACKOFF_S)
        else:
            self._retry(subcall, now, why, BACKOFF_S)

    def _unknown(self, subcall: Subcall, now: float, why: str, is_last_try: bool) -> None:
        """Retry or fail when the node cannot tell whether the request was already applied.

        Only operations that are safe to repeat are retried. A SET is retried unless
        ``is_last_try``: the node judges by timestamps on its own clock, and the reply has improved
        our estimate of that clock. ``why`` is the reason for the error message.
        """
        if self.operation.is_set:
            self._name_prior(subcall)
        if not self.operation.is_repeatable or (self.operation.is_set and is_last_try):
            self._fail_as_unknown(why)
        self._retry(subcall, now, why, self._backoff(subcall))

    def _retry(self, subcall: Subcall, now: float, why: str, delay: float) -> None:
        """Plan a retry; fail if the budget is spent."""
        if self.error is None and not self._budget.spend(self._calls, now):
            self.fail(Overloaded(f"{why}; no retry left (the budget is a tenth of all calls)"))
        self._replan(subcall, why, now + delay)

    def _backoff(self, subcall: Subcall) -> float:
        limit: float = min(BACKOFF_S * 2 ** min(subcall.tries, 5), MAX_BACKOFF_S)
        return limit * (0.5 + 0.5 * self._jitter())

    # --- errors -----------------------------------------------------------------------------------

    def _fail_as_unknown(self, why: str) -> None:
        self.fail(DeadlineExceeded(f"it is not known whether this was applied: {why}"))

    def _timeout_error(self, router: Router | None) -> TierclusterError:
        allowed_s = max(self._timeout_s + self._slack_s, 0)
        waited = f"waited {allowed_s:.3g} s" if allowed_s else "earlier steps used up the timeout"
        if self.has_progressed:
            waited += " since the link's last progress"
        if router is None:
            return DeadlineExceeded(f"no member responded in time ({waited})")
        if fenced := next((s.fenced_by for s in self.subcalls if s.fenced_by), None):
            return lost_quorum_error(fenced, router.tier_map)
        asked = {subcall.node for subcall in self.subcalls if subcall.node is not None}
        why = next((subcall.reason for subcall in self.subcalls if subcall.reason), "")
        refused = why and f"timed out after {allowed_s:.3g} s: {why}"
        if asked:  # perhaps only a moment ago, after many refusals
            silent = f"no response in time from {', '.join(sorted(asked))}"
            text = f"{refused}; then {silent}" if refused else f"{silent} ({waited})"
            return DeadlineExceeded(text)
        if refused:
            return Unavailable(refused)
        node = self.target(self.subcalls[0], router)
        return DeadlineExceeded(f"could not connect in time to {node} ({waited})")


def lost_quorum_error(node: str, tier_map: TierMap) -> NoQuorum:
    """Build the error for a call that has failed because ``node`` has lost its quorum."""
    needed = (
        "etcd, or a majority of the nodes" if tier_map.is_on_etcd else "a majority of the voters"
    )
    return NoQuorum(
        f"quorum is lost: {node} cannot reach {needed}. A node may be down or cut off, or its "
        "disk may be stuck; run `tiercluster doctor` to find out"
    )


class Pace(NamedTuple):
    """The observed progress and latency of a call's links, by which its deadline is extended.

    Attributes:
        progress_at: When a large message or a slow handshake last made progress.
        quiet_at: Until when an answer may be queued behind a large message.
        slack_s: The time to add to timeouts because of a long round trip.
    """

    progress_at: float = -math.inf
    quiet_at: float = -math.inf
    slack_s: float = 0.0


class Sent(NamedTuple):
    """The record of a request that was sent.

    Attributes:
        link_epoch: A number that identifies the connection that carried the request.
        stamp: The request's deadline, in ms on the node's clock.
        kept_ms: How long after that deadline the node must still recognize a retry.
        large_bytes: The size of a large body, even if the node had that body already; else 0.
        is_asking: The request only asks for room for its body.
    """

    node: str
    rid: int
    link_epoch: int
    stamp: int
    kept_ms: int = 0
    large_bytes: int = 0
    is_asking: bool = False


@dataclass(slots=True, eq=False)
class Subcall:
    """The keys of a call that go to one node in one request, and their retry state.

    Only its own methods change it.
    """

    subset: KeyIndices
    # The request under way: see `Sent`.
    node: str | None = None  # None: there is none, the subcall is waiting
    rid: int = 0
    link_epoch: int = 0
    stamp: int = 0
    kept_ms: int = 0
    large_bytes: int = 0
    is_asking: bool = False
    is_reserved: bool = False  # the node has reserved room for the request
    sent_at: float = 0.0
    repeats: int = 0  # how often the request was resent with the same id
    hopped: bool = False  # the request was sent on more than one connection
    repeat_at: float = 0.0
    # The request's node, as the map showed it at the time of sending.
    _incarnation: str = ""
    _was_up: bool = True
    _cold: int = 0  # the generation of its cold tier
    # Earlier requests that may have been applied.
    # The node that may have applied one, with its incarnation and its cold tier's generation.
    _doubt: tuple[str, str, int] | None = None
    prior: int = 0  # the id of such a request, for the next owner to look up
    began: float = 0.0  # when the first of them was sent
    horizon: float = math.inf  # until when the nodes remember them
    # All requests so far.
    # The node and id of a refused request whose large body that node has kept.
    body_at: tuple[str | None, int] = None, 0
    # The node and id of the request for which that node has reserved room.
    room_at: tuple[str, int] | None = None
    has_asked: bool = False  # the last answer was to a request for room, so the next is no retry
    restarts: int = 0  # how often a request was repeated, or its large body sent again
    tries: int = 0
    shed: int = 0  # the number of SHED answers
    unknown_at: tuple[str | None, ...] = ()  # the node of each UNKNOWN_OUTCOME
    polls: bool = False  # a node was not ready
    fenced_by: str | None = None  # the node whose last answer was FENCED
    reason: str = ""  # why the last request was not applied
    not_before: float = 0.0  # the earliest time for the next request

    def narrowed(self, subset: KeyIndices) -> Subcall:
        """Split off the keys at the indices ``subset`` as a new group with the same retry state."""
        other = Subcall(subset)
        other._doubt = self._doubt
        other.prior = self.prior
        other.began = self.began
        other.horizon = self.horizon
        other.restarts = self.restarts
        if subset == self.subset:
            other.body_at = self.body_at
            other.room_at = self.room_at
            other.has_asked = self.has_asked
            other.large_bytes = self.large_bytes
        other.tries = self.tries
        other.shed = self.shed
        other.unknown_at = self.unknown_at
        other.polls = self.polls
        other.reason = self.reason
        other.not_before = self.not_before
        other.fenced_by = self.fenced_by
        return other

    def note_incarnation(self, member: Member | None) -> None:
        """Remember the state of the member about to be asked, to detect a restart later."""
        self._incarnation = member.incarnation if member else ""
        self._was_up = member is None or member.state is NodeState.UP
        self._cold = member.tier(Tier.COLD).generation if member else 0

    def note_sent(self, sent: Sent, at: float, repeat_at: float) -> None:
        """Record a sent request. It counts as a repetition if it has the previous request's id."""
        is_repeated = sent.rid == self.rid
        if not is_repeated and not self.prior:
            self.began = at
        self.repeats = self.repeats + 1 if is_repeated else 0
        self.hopped = is_repeated and (self.hopped or sent.link_epoch != self.link_epoch)
        is_body_resent = self.large_bytes and self.body_at[0] != sent.node and not self.has_asked
        if not sent.is_asking and (is_repeated or is_body_resent):
            self.restarts += 1
        if not is_repeated:
            self.is_reserved = self.room_at is not None
        self.node = sent.node
        self.rid = sent.rid
        self.link_epoch = sent.link_epoch
        self.stamp = sent.stamp
        self.kept_ms = sent.kept_ms
        self.large_bytes = sent.large_bytes
        self.is_asking = sent.is_asking
        self.body_at = None, 0
        self.room_at = None
        self.has_asked = False
        self.sent_at = at
        self.tries += 1
        self.repeat_at = repeat_at

    def set_horizon(self, horizon: float) -> None:
        self.horizon = horizon

    def note_status(self, status: Status, *, lacks_body: bool) -> None:
        if self.large_bytes and not self.is_asking and not lacks_body:
            self.body_at = self.node, self.rid
        if status is not Status.DEADLINE:  # the last of many retries is often late
            self.fenced_by = self.node if status is Status.FENCED else None
        if status is Status.SHED:
            self.shed += 1
        elif status in TRY_AGAIN:
            self.polls = True
        elif status is Status.UNKNOWN_OUTCOME:
            self.unknown_at += (self.node,)

    def note_room(self, *, is_reserved: bool) -> None:
        """Record the answer to a request for room, which does not count as a try."""
        assert self.node is not None
        self.room_at = (self.node, self.rid) if is_reserved else None
        self.has_asked = True
        self.tries -= 1 + self.repeats

    def note_deferred(self) -> None:
        """Keep the node's request to wait as the explanation of a timeout."""
        self.reason = self.reason or f"{self.node} is waiting for its disk or for another node"

    def postpone(self, until: float) -> None:
        self.repeat_at = self.not_before = until

    def reset(self, reason: str, not_before: float) -> None:
        """Give the request up; the next one gets a new id."""
        self.node = None
        self.rid = 0
        self.stamp = 0
        self.reason = reason
        self.not_before = not_before

    def is_gone(self, member: Member | None) -> bool:
        """Return whether the process that was asked has ended, judging by its record in the map.

        A node that was not UP when asked, for example by an operator restoring it, can still
        answer.
        """
        if not self._was_up:
            return False
        if member is None or member.state is not NodeState.UP:
            return True
        return member.incarnation != self._incarnation

    # --- requests that may have been applied ------------------------------------------------------

    def doubt_node(self) -> None:
        """Record that the node may have applied the request, regardless of later answers."""
        self._doubt = (self.node or "", self._incarnation, self._cold)

    def may_be_copied(self, operation: Operation, router: Router | None) -> bool:
        """Return whether the request may have been replicated or handed over to another node.

        Without replicas, no other node could recognize a SET, unless the node asked has handed over
        its keys or has left.
        """
        if router is None or not router.tier_map.may_have_copies:
            return False
        has_left = all(m.id != self.node or m.handed_over for m in router.tier_map.present)
        return not operation.is_set or router.tier_map.copies > 1 or has_left

    def name_prior(self, operation: Operation) -> bool:
        """Make the next request refer to the current one, so that a new owner can deduplicate it.

        The new owner may have received the write under the current id. All attempts of a SET refer
        to the first id. Other writes can refer to only one earlier request.

        Returns:
            False if a second earlier request leaves the outcome unknown.
        """
        if operation.is_set:
            self.prior = self.prior or self.rid
        elif operation.is_write and len(self.subset) == 1:
            earlier, self.prior = self.prior, self.rid
            return not earlier or operation.is_repeatable
        return True

    def is_in_doubt(self, node: str, member: Member | None) -> bool:
        """Return whether the node may have applied an earlier request and forgotten its id.

        That happens if the node has restarted, and has kept its cold tier.
        """
        if self._doubt is None or member is None:
            return False
        doubted, incarnation, cold = self._doubt
        has_rejoined = doubted == node and incarnation != member.incarnation
        return has_rejoined and cold == member.tier(Tier.COLD).generation


class RetryBudget:
    """Limits one session's retries, and how often it polls a node that is not ready.

    A retry repeats the same work after silence, a lost connection, or an answer that the node is
    overloaded. Retries are at most RETRY_SHARE of all calls, beyond a small reserve, so a failing
    cluster is not hit with a multiple of its load. Corrections of the route (a newer map, a node
    that went down) are not retries. Nor is waiting for a node that is not ready yet: one call per
    node asks again every POLL_S, and the others wait for its answer.

    Attributes:
        denied: The number of retries refused for lack of budget.
    """

    def __init__(self) -> None:
        self._saved = RESERVE
        self._calls = 0
        self._at = float("-inf")
        self._poll_at: dict[str, float] = {}
        self.denied = 0

    def spend(self, calls: int, now: float) -> bool:
        """Take one retry from the budget, or return False. ``calls`` counts all calls so far."""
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
        self._calls = calls
        self._at = now

    def may_poll(self, node: str, now: float) -> bool:
        """Whether a call may poll a node that was not ready; at most one does per POLL_S."""
        if now < self._poll_at.get(node, now):
            return False
        self._poll_at[node] = now + POLL_S
        return True

    def poll_at(self, node: str) -> float:
        """Return when the next call may poll this node."""
        return self._poll_at.get(node, 0.0)

    def note_ready(self, node: str) -> None:
        """Record that the node has answered a poll, so that other calls may go ahead at once."""
        self._poll_at.pop(node, None)
