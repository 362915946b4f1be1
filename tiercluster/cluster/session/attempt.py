"""The retry logic of one client call: a state machine that decides what to send, and when.

The keys that go to one node in one request form a `Subcall`, which goes through these states:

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

Two more terms appear throughout:

- A *prior* request is an abandoned write that may have been applied. The next request carries its
  id, so that the key's new owner does not apply the write a second time.
- *Room* is memory that a node reserves for a large write, before the client may send the body.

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
    ErrorCause,
    NoQuorum,
    ProtocolError,
    Refused,
    TierclusterError,
    Unauthorized,
    Unavailable,
    UnknownRef,
    protocol_error,
    with_cause,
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
MAX_STARVED_S = 3.0  # how late a node that is short of CPU time may be
TIGHT_TIMEOUT_S = 0.9  # just below the default; whoever sets less wants no wait for such a node
BACKOFF_S = 0.004
MAX_BACKOFF_S = 0.06
SILENCE_S = 0.15  # the shortest wait before a request is repeated; doubles each time
MAX_SILENCE_S = 1.0

RETRY_SHARE = 0.1  # the share of all calls that may be retried
RESERVE = 10.0  # retries at the start, so that a client with few calls may retry, too
RESERVE_PER_S = 0.5  # refills the reserve, however few calls there are
MAX_SAVED = 100.0  # the most retries saved up: those of a thousand calls
POLL_S = 0.02  # between requests to a node that is not ready
_MAX_DOUBLINGS = 5  # of the wait before a retry

_NUMBERS = count(1)  # numbers the calls; unlike an `id`, a number is never reused
# After these refusals a call asks again and again, until the node is ready or the map changes.
TRY_AGAIN = frozenset({Status.RETRY, Status.FENCED, Status.MISDIRECTED})
# These statuses mean that the node asked last has not applied the request.
_NOT_APPLIED = TRY_AGAIN | {Status.STALE_MAP, Status.SHED}

# Returns the number that identifies the current connection to a node, or None if it is not ready.
EpochLookup = Callable[[str], int | None]


class Attempt:
    """The state machine of one call, which decides what to send, resend and reroute.

    Attributes:
        subcalls: The groups of keys that are not answered yet. The call succeeds when none is left.
        error: Why the call has failed; None until then. The first error stays.
        deadline: When the call times out. It moves only forward, for slow links (`allow`).
        number: Unique in this process, and higher for later calls.
        told_to_wait_at: When a node last told the call to wait, or else when the call began.
    """

    __slots__ = (
        "_budget",
        "_jitter",
        "_needs_planning",
        "_progress_at",
        "_quiet_at",
        "_resend_after_s",
        "_session_call_count",
        "_slack_s",
        "_timeout_s",
        "began",
        "deadline",
        "error",
        "number",
        "operation",
        "rerouted",
        "retries",
        "rids",
        "subcalls",
        "told_to_wait_at",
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
            subsets: Groups of indices into ``operation.keys``, which say what is still to be
                requested. None stands for all keys.
            budget: The session's retry budget; None for a budget of this call alone.
            calls: How many calls the session has made so far. Each call earns part of a retry.
        """
        self.number = next(_NUMBERS)
        self.operation = operation
        self.error: TierclusterError | None = None

        # The timeout, which counts from the latest progress.
        self.began = began
        self.deadline = deadline
        self._timeout_s = deadline - began
        self._progress_at = began
        self.told_to_wait_at = began

        # Extra time for slow links, which `allow` sets. See `Pace`.
        self._slack_s = 0.0
        self._quiet_at = 0.0

        # The keys to request. The first `step` splits them by owner.
        if subsets is None:
            all_indices = tuple(range(len(operation.keys)))
            subsets = [all_indices] if all_indices else []
        self.subcalls = list(map(Subcall, subsets))
        self._needs_planning = bool(self.subcalls)
        self.rids: list[int] = []  # the ids of all requests sent

        # Retries.
        self.retries = 0
        self.rerouted = 0
        self._jitter = jitter
        self._budget = budget or RetryBudget()
        self._session_call_count = calls
        # TCP does not lose messages, so a silent node is usually just slow. Wait for a third of the
        # timeout, within fixed bounds, before sending it the same request again.
        self._resend_after_s = min(max(self._timeout_s / 3, SILENCE_S), MAX_SILENCE_S)

    @property
    def is_done(self) -> bool:
        return not self.subcalls or self.error is not None

    @property
    def has_progressed(self) -> bool:
        return self._progress_at > self.began

    @property
    def _is_costly(self) -> bool:
        return self.operation.patience is Patience.COSTLY

    @property
    def starved_wait_s(self) -> float:
        """For how long the call takes a node's heartbeats as progress; 0 if it does not.

        A node that is short of CPU time sends nothing else. Waiting for it is better than to
        recompute a value, or than to raise from a read, which can safely be repeated.
        """
        operation = self.operation
        is_read_that_raises = operation.patience >= Patience.ONCE and not operation.is_write
        if self._is_costly or (is_read_that_raises and self._timeout_s > TIGHT_TIMEOUT_S):
            return MAX_STARVED_S
        return 0.0

    def fail(self, error: TierclusterError) -> None:
        """Fail the call with this error, unless it has failed already."""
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

        In two cases the deadline stays, and only the resend is postponed:

        - The caller prefers a miss to a long wait (`Patience.HURRIED`).
        - A node has refused these keys as not ready, and the call is older than MAX_REFUSED_S.
        """
        subcall.postpone(now + self._resend_after_s)
        if self.operation.patience is Patience.HURRIED:
            subcall.note_told_to_wait()
            return

        is_refused_for_too_long = subcall.is_polling and now >= self.began + MAX_REFUSED_S
        if not is_refused_for_too_long:
            self.told_to_wait_at = now
            self._note_progress(now, now)

    def _note_progress(self, progress_at: float, now: float) -> None:
        """Extend the deadline, so that the timeout counts from the latest progress."""
        self._progress_at = max(self._progress_at, progress_at)
        extended_deadline = self._progress_at + self._timeout_s + self._slack_s
        self.deadline = max(self.deadline, extended_deadline)
        self.operation.until = self.deadline

        # Tell the caller how much of the elapsed time does not count against the timeout.
        timeout_starts_at = min(self.deadline - self._timeout_s, now)
        self.operation.extra_time_s = timeout_starts_at - self.began

    # --- what was sent before the attempt began ---------------------------------------------------

    def resume(self, subset: KeyIndices, member: Member | None, sent: Sent, now: float) -> Subcall:
        """Take over a request that was sent before this retry state machine was created.

        Return the `Subcall` that now waits for the reply of ``member``.
        """
        subcall = Subcall(subset)
        subcall.set_horizon(self.deadline)
        self.subcalls.append(subcall)
        subcall.note_incarnation(member)
        subcall.note_sent(sent, self.began, now + self._resend_after_s)
        self.rids.append(sent.rid)
        return subcall

    # --- what to send -----------------------------------------------------------------------------

    def step(self, now: float, router: Router | None, epoch_of: EpochLookup) -> list[Subcall]:
        """Advance the call, and return the groups of keys whose requests must be sent now.

        A group with ``rid`` 0 needs a new request id. The others repeat their earlier request.

        Args:
            now: The monotonic time.
            router: The newest routing table; None if the client has no map yet.
            epoch_of: Returns the number of the current connection to a node; None if not ready.
        """
        if self.is_done:
            return []
        if now >= self.deadline:
            self.fail(self._timeout_error(router))
            return []
        if router is None or isinstance(self.operation, MapOp):
            return []  # The session fetches maps itself.

        # React to changes in the map.
        for subcall in self.subcalls:
            if subcall.node is not None and self._needs_rerouting(subcall, router):
                self._reroute(subcall, now, router)
        if router.tier_map.ring_version > self.operation.ring_version:
            # The node that the call addresses may have handed its slots to other nodes.
            member = router.tier_map.member(self.operation.node or "")
            if member is None or not member.serves:
                self.fail(Unavailable(f"{self.operation.node} is no longer serving keys"))
        if self.error is not None:
            return []

        if self._needs_planning:
            self._plan(router)
        candidates = self.subcalls
        if len(candidates) > MAX_ASKED:
            candidates = self._subcalls_within_limit(router)
        return [
            subcall for subcall in candidates if self._should_send(subcall, now, router, epoch_of)
        ]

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
        wait_s = self._resend_after_s * 2 ** min(subcall.tries, _MAX_DOUBLINGS)
        subcall.note_sent(sent, now, now + wait_s)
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
        earliest = self.deadline
        for subcall in self.subcalls:
            send_at = subcall.not_before if subcall.node is None else self._resend_time(subcall)
            if send_at <= 0:  # Nothing is scheduled.
                continue
            if send_at <= now:
                send_at = now + POLL_S
            earliest = min(earliest, send_at)
        return earliest

    def _resend_time(self, subcall: Subcall) -> float:
        """Return when to resend an unanswered request, allowing for a slow or busy link."""
        return max(subcall.resend_at + self._slack_s, self._quiet_at)

    def _needs_rerouting(self, subcall: Subcall, router: Router) -> bool:
        """Return whether the subcall's node is gone or, for a read, no longer owns the key."""
        if subcall.is_gone(router.tier_map.member(subcall.node or "")):
            return True
        if self.operation.is_write or self.operation.node is not None:
            return False  # The request may have been applied, so wait for an answer or a failure.
        return router.owner_of(self.operation.keys[subcall.subset[0]]) != subcall.node

    def _reroute(self, subcall: Subcall, now: float, router: Router) -> None:
        """Give up the request to a node that no longer serves its keys, and plan a new request."""
        self.rerouted += 1
        if self.operation.node is not None:
            self.fail(Unavailable(f"{self.operation.node} went down"))
        subcall.note_possibly_applied()
        if subcall.may_be_replicated(self.operation, router):
            self._refer_to_current_request(subcall)
        self._replan(subcall, "the key's node went down", now)

    def _refer_to_current_request(self, subcall: Subcall) -> None:
        """Have the next request name the current one, so that the write is not applied twice."""
        if not subcall.record_as_prior(self.operation):
            self._fail_as_unknown("two nodes went down during the request")

    def _replan(self, subcall: Subcall, reason: str, not_before: float) -> None:
        """Abandon the request for this group of keys, and route them anew from ``not_before``."""
        subcall.reset(reason, not_before)
        self._needs_planning = True

    def _plan(self, router: Router) -> None:
        """Split the unsent keys by their owning node, into groups that each fit one message."""
        self._needs_planning = False
        operation = self.operation
        if operation.node is not None:  # The operation is addressed to one particular node.
            return

        unsent = [subcall for subcall in self.subcalls if subcall.node is None]
        self.subcalls = [subcall for subcall in self.subcalls if subcall.node is not None]
        for subcall in unsent:
            indices_by_owner = router.by_owner(operation.keys, subcall.subset)
            for indices in indices_by_owner.values():
                for subset in split(operation, tuple(indices)):
                    self.subcalls.append(subcall.split_off(subset))

    def _subcalls_within_limit(self, router: Router) -> list[Subcall]:
        """Return the groups of keys that may be in flight, at most MAX_ASKED for each node.

        Groups that were already sent come first, and unsent groups are added up to the limit.
        """
        allowed = [subcall for subcall in self.subcalls if subcall.node is not None]
        count_by_node = Counter[str | None](subcall.node for subcall in allowed)

        for subcall in self.subcalls:
            if subcall.node is not None:
                continue
            node = self.target(subcall, router)
            if count_by_node[node] < MAX_ASKED:
                count_by_node[node] += 1
                allowed.append(subcall)
        return allowed

    def _should_send(
        self, subcall: Subcall, now: float, router: Router, epoch_of: EpochLookup
    ) -> bool:
        """Return whether to send or resend the request for this group of keys now.

        If the request has to wait, this may also schedule the next try.
        """
        is_in_flight = subcall.node is not None
        if not is_in_flight and now < subcall.not_before:
            return False

        node = self.target(subcall, router)
        if node is None:
            self._replan(subcall, self._explain_missing_node(router), now + MAX_BACKOFF_S)
            return False

        link_epoch = epoch_of(node)
        if link_epoch is None:  # The node is not connected.
            return False
        if is_in_flight:
            return self._may_resend(subcall, link_epoch, now)

        # While a node is not ready, only one of the session's calls polls it at a time.
        if subcall.is_polling and not self._budget.may_poll(node, now):
            subcall.postpone(self._budget.poll_at(node))
            return False
        return self._may_send_new_request(subcall, node, router.tier_map.member(node), now)

    def _explain_missing_node(self, router: Router) -> str:
        """Say why the map has no node to send a request to, for an error message."""
        if self.operation.node:
            problem = "no such member"
        elif router.tier_map.is_stopped:
            problem = f"{router.tier_map.why_stopped}: no member is serving"
        else:
            problem = "no member is serving"
        return f"{problem} in the latest map"

    def _may_resend(self, subcall: Subcall, link_epoch: int, now: float) -> bool:
        """Return whether to resend an unanswered request now, and charge the retry budget if so.

        The first retry on a new connection is free, because the original request was lost.
        ``link_epoch`` identifies the current connection to the node.
        """
        has_reconnected = link_epoch != subcall.link_epoch
        if has_reconnected and subcall.resend_count == 0:
            return True

        if has_reconnected:
            resend_at = subcall.not_before
        elif self.operation.is_write and self._is_costly:
            # Keep waiting for the first reply. If the node refused a resent write as too late, we
            # could not tell whether it had applied the original.
            return False
        elif subcall.is_reserved:  # The node has reserved memory for only one copy of the body.
            return False
        else:
            resend_at = self._resend_time(subcall)

        if now < resend_at:
            return False
        if self._budget.spend(self._session_call_count, now):
            return True

        subcall.postpone(now + self._resend_after_s)
        return False

    def _may_send_new_request(
        self, subcall: Subcall, node: str, member: Member | None, now: float
    ) -> bool:
        """Return whether a request with a new id is safe to send.

        If it could apply a write a second time, fail the call instead.
        """
        # An earlier request (`prior`) may have been applied. Sending another is safe only while the
        # nodes still remember its id, and can recognize the new request as a duplicate.
        is_call_too_old = not self.operation.is_repeatable and now - self.began > PRIOR_S
        may_prior_be_forgotten = now >= subcall.horizon or is_call_too_old
        if subcall.prior and may_prior_be_forgotten:
            self._fail_as_unknown(
                "the key's node went down, and it is too late to ask a replica whether the request "
                "was applied"
            )
            return False

        # A node that restarts with its data keeps the effects of requests, but forgets their ids.
        # If it applied our INCR and the reply was lost, it would now increment the counter again.
        if not self.operation.is_repeatable and subcall.may_have_forgotten_write(node, member):
            self._fail_as_unknown(f"{node} restarted before it confirmed the request")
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
            # The request only asked the node to reserve memory for a large body. Plan the write if
            # the memory is reserved, and otherwise plan to ask again. Neither counts as a retry.
            # The node is working through its queue, so the timeout restarts.
            is_reserved = status is Status.PROCEED
            reason = f"{subcall.node} is busy with other writes, and has no memory for more"
            self._note_waiting(subcall, now)
            subcall.note_reservation_reply(is_reserved=is_reserved)
            if is_reserved:
                self._replan(subcall, "", now)
            else:
                self._replan(subcall, reason, now + BACKOFF_S)
            return

        lacks_body = isinstance(reply.fields, Refusal) and reply.fields.lacks_body
        subcall.note_status(status, lacks_body=lacks_body)
        if status is Status.OK:
            self._complete(subcall, reply)
            return

        if subcall.resend_count > 0:
            # The refusal of a resent request does not prove that it was never applied:
            # 1. The owner applies our INCR, replicates it, and dies before it replies.
            # 2. A new process listens at its address. We resend the request there.
            # 3. That process serves no keys yet, and refuses.
            # 4. We send a new request to the next owner, which has the copy from step 1.
            # That owner would count again, unless the new request names the first as its prior.
            subcall.note_possibly_applied()

            # The steps above can have happened only if all of these are true.
            may_be_replicated = subcall.may_be_replicated(self.operation, router_of(self.operation))
            may_be_new_process = subcall.has_changed_connection
            if may_be_replicated and may_be_new_process and _proves_not_applied(reply, subcall):
                self._refer_to_current_request(subcall)

        self._handle_refusal(subcall, reply, now)

    def _handle_refusal(self, subcall: Subcall, reply: Reply, now: float) -> None:
        """Plan a retry or fail the call, depending on the status with which a node has refused."""
        node = subcall.node
        text = reply.fields.text if isinstance(reply.fields, Refusal) else ""
        status = reply.status
        assert status is not Status.OK
        assert status is not Status.WAITING

        match status:
            case Status.STALE_MAP:
                delay_s = 0.0 if subcall.tries < 2 else self._backoff_s(subcall)
                self._replan(subcall, "the client's tier map was out of date", now + delay_s)
            case Status.RETRY | Status.FENCED | Status.MISDIRECTED:
                self._replan(subcall, text or "not ready", now + self._backoff_s(subcall))
            case Status.SHED:
                self._handle_shed(subcall, now, text)
            case Status.DEADLINE:
                self._handle_late_request(
                    subcall, now, is_unapplied=_proves_not_applied(reply, subcall)
                )
            case Status.UNKNOWN_OUTCOME:
                is_last_try = subcall.unknown_outcome_nodes.count(node) >= MAX_UNKNOWN
                self._handle_unknown_outcome(subcall, now, text, is_last_try=is_last_try)
            case Status.MOVED:  # The key moved before its new owner had confirmed this write.
                subcall.note_possibly_applied()
                self._refer_to_current_request(subcall)
                self._replan(subcall, text, now + self._backoff_s(subcall))
            case Status.PROCEED:
                self.fail(
                    protocol_error(f"{node} reserved memory that this client did not ask for")
                )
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

    def _complete(self, subcall: Subcall, reply: Reply) -> None:
        """Store the results of a successful reply, and plan a request for any keys it omits."""
        omitted_keys: KeyIndices = ()
        try:
            omitted_keys = read_reply(self.operation, subcall.subset, reply)
        except ProtocolError as error:
            self.fail(error)

        self.subcalls.remove(subcall)
        if subcall.is_polling and subcall.node is not None:
            self._budget.note_ready(subcall.node)

        if omitted_keys:
            self.subcalls.append(Subcall(omitted_keys))
            self._needs_planning = True

    def _handle_shed(self, subcall: Subcall, now: float, text: str) -> None:
        """Retry a request that an overloaded node has refused, or fail after MAX_SHED refusals."""
        reason = f"{subcall.node} is overloaded and is shedding load"
        if text:
            reason += f": {text}"

        if subcall.shed >= MAX_SHED:
            self.fail(Overloaded(reason))
        self._retry(subcall, now, reason, self._backoff_s(subcall))

    def _handle_late_request(self, subcall: Subcall, now: float, *, is_unapplied: bool) -> None:
        """Retry or fail after a node has received a request later than its deadline.

        The node has not applied the late request. But if that was a resend, the node may have
        applied an earlier copy, unless ``is_unapplied`` rules that out.
        """
        reason = (
            f"{subcall.node} got the request after its deadline (overloaded node or slow network)"
        )
        is_nearly_out_of_time = self.deadline - now < self._timeout_s / 4
        if subcall.reason and is_nearly_out_of_time:
            # Earlier refusals have used up the time, so report their reason instead.
            reason = subcall.reason

        is_resent_write = subcall.resend_count > 0 and self.operation.is_write
        if is_resent_write and not is_unapplied:
            reason = "the retry reached the node after its deadline"
            self._handle_unknown_outcome(subcall, now, reason, is_last_try=True)
            return

        # A slow reply shows that the node is alive but overloaded, so the next request would be
        # late again. Allow more time if failing the call would mean recomputing a value.
        was_reply_slow = now >= subcall.sent_at + SILENCE_S
        if was_reply_slow and self._is_costly and self._timeout_s < MAX_STARVED_S:
            self._timeout_s = MAX_STARVED_S
            self._note_progress(progress_at=now, now=now)
            self._replan(subcall, reason, not_before=now)
            return

        # A first request may only seem late, because we had misjudged the node's clock. The reply
        # has corrected our estimate.
        was_first_try = subcall.tries < 2
        was_behind_large_message = now < self._quiet_at
        if was_first_try or was_behind_large_message:
            self._replan(subcall, reason, now + BACKOFF_S)  # This costs no retry budget.
        else:
            self._retry(subcall, now, reason, BACKOFF_S)

    def _handle_unknown_outcome(
        self, subcall: Subcall, now: float, reason: str, *, is_last_try: bool
    ) -> None:
        """Retry or fail when the node cannot tell whether the request was already applied.

        Only operations that are safe to repeat are retried. ``reason`` goes into the error message.

        A SET fails if ``is_last_try``. Until then, a retry may get a definite answer: the node
        decides by the request's timestamps, and this reply has improved our estimate of its clock.
        """
        if self.operation.is_set:
            self._refer_to_current_request(subcall)

        is_out_of_tries = self.operation.is_set and is_last_try
        if not self.operation.is_repeatable or is_out_of_tries:
            self._fail_as_unknown(reason)
        self._retry(subcall, now, reason, self._backoff_s(subcall))

    def _retry(self, subcall: Subcall, now: float, reason: str, delay: float) -> None:
        """Plan a retry; fail if the budget is spent."""
        if self.error is None and not self._budget.spend(self._session_call_count, now):
            self.fail(
                Overloaded(
                    f"{reason}; no retry left (a client retries at most a tenth of its calls)"
                )
            )
        self._replan(subcall, reason, now + delay)

    def _backoff_s(self, subcall: Subcall) -> float:
        """Return the wait before the next try: exponential backoff with random jitter."""
        doublings = min(subcall.tries, _MAX_DOUBLINGS)
        longest_s: float = min(BACKOFF_S * 2**doublings, MAX_BACKOFF_S)
        return longest_s * (0.5 + 0.5 * self._jitter())

    # --- errors -----------------------------------------------------------------------------------

    def _fail_as_unknown(self, reason: str) -> None:
        self.fail(DeadlineExceeded(f"it is not known whether this was applied: {reason}"))

    def _timeout_error(self, router: Router | None) -> TierclusterError:
        """Build the error for a call that has timed out, naming the most specific known cause."""
        allowed_s = max(self._timeout_s + self._slack_s, 0)
        waited = f"waited {allowed_s:.3g} s" if allowed_s else "earlier steps used up the timeout"
        if self.has_progressed:
            waited += " since the connection last made progress"

        if router is None or isinstance(self.operation, MapOp):
            return DeadlineExceeded(f"no member responded in time ({waited})")
        for subcall in self.subcalls:
            if subcall.fenced_by:
                return lost_quorum_error(subcall.fenced_by, router.tier_map)

        reasons = [subcall.reason for subcall in self.subcalls if subcall.reason]
        refusal = f"timed out after {allowed_s:.3g} s: {reasons[0]}" if reasons else None

        silent_nodes = {subcall.node for subcall in self.subcalls if subcall.node is not None}
        if silent_nodes:
            no_response = f"no response in time from {', '.join(sorted(silent_nodes))}"
            if refusal:  # The last request may have been sent only just now, after many refusals.
                text = f"{refusal}; then {no_response}"
            else:
                text = f"{no_response} ({waited})"
            return with_cause(DeadlineExceeded(text), ErrorCause.NO_RESPONSE)
        if refusal:
            return Unavailable(refusal)

        node = self.target(self.subcalls[0], router)
        return DeadlineExceeded(f"could not connect in time to {node} ({waited})")


def _proves_not_applied(reply: Reply, subcall: Subcall) -> bool:
    """Return whether a refusal proves that the answering node has not applied the request."""
    if reply.status in _NOT_APPLIED:
        return True
    if reply.status is not Status.DEADLINE or not subcall.kept_ms:
        return False

    # Refusing a resent request as late proves this only while the node would still remember the
    # write. After that, an earlier copy of the request may have been applied and forgotten.
    remembered_until_ms = subcall.stamp + subcall.kept_ms
    return reply.clock_ms <= remembered_until_ms


def lost_quorum_error(node: str, tier_map: TierMap) -> NoQuorum:
    """Build the error for a call that has failed because ``node`` has lost its quorum."""
    needed = (
        "etcd, or a majority of the nodes" if tier_map.is_on_etcd else "a majority of the voters"
    )
    error = NoQuorum(
        f"quorum is lost: {node} cannot reach {needed}. A node may be down or cut off, or its "
        "disk may be stuck; run `tiercluster doctor` to find out"
    )
    return error if tier_map.is_on_etcd else with_cause(error, ErrorCause.VOTERS_UNREACHABLE)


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


class RequestRef(NamedTuple):
    """Identifies an earlier request by the node that received it and by its id."""

    node: str | None
    rid: int


_NO_REQUEST = RequestRef(node=None, rid=0)


class _NodeSnapshot(NamedTuple):
    """A node that may have applied a request, as the map showed it when the request was sent."""

    node: str
    incarnation: str
    cold_generation: int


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
    resend_count: int = 0  # how often the request was resent with the same id
    has_changed_connection: bool = False  # the request was sent on several connections
    resend_at: float = 0.0
    # The request's node, as the map showed it at the time of sending.
    _incarnation: str = ""
    _was_up: bool = True
    _cold_generation: int = 0  # the generation of its cold tier
    # Earlier requests that may have been applied.
    _possibly_applied_by: _NodeSnapshot | None = None
    prior: int = 0  # the id of such a request, for the next owner to look up
    began: float = 0.0  # when the first of them was sent
    horizon: float = math.inf  # until when the nodes remember them
    # All requests so far.
    body_at: RequestRef = _NO_REQUEST  # a refused request whose large body the node has kept
    room_at: RequestRef | None = None  # the request for which the node has reserved room
    has_asked_to_reserve: bool = False  # if so, the next request does not count as a retry
    restarts: int = 0  # how often a request was repeated, or its large body sent again
    tries: int = 0
    shed: int = 0  # the number of SHED answers
    unknown_outcome_nodes: tuple[str | None, ...] = ()  # the node of each UNKNOWN_OUTCOME
    is_polling: bool = False  # a node was not ready
    fenced_by: str | None = None  # the node whose last answer was FENCED
    reason: str = ""  # why the last request was not applied
    not_before: float = 0.0  # the earliest time for the next request

    def split_off(self, subset: KeyIndices) -> Subcall:
        """Split off the keys at the indices ``subset`` as a new group with the same retry state."""
        other = Subcall(subset)
        other._possibly_applied_by = self._possibly_applied_by
        other.prior = self.prior
        other.began = self.began
        other.horizon = self.horizon
        other.restarts = self.restarts

        other.tries = self.tries
        other.shed = self.shed
        other.unknown_outcome_nodes = self.unknown_outcome_nodes
        other.is_polling = self.is_polling
        other.reason = self.reason
        other.not_before = self.not_before
        other.fenced_by = self.fenced_by

        # A body that the node has kept, or memory that it has reserved, only fits the same keys.
        if subset == self.subset:
            other.body_at = self.body_at
            other.room_at = self.room_at
            other.has_asked_to_reserve = self.has_asked_to_reserve
            other.large_bytes = self.large_bytes
        return other

    def note_incarnation(self, member: Member | None) -> None:
        """Remember the state of the member about to be asked, to detect a restart later."""
        self._incarnation = member.incarnation if member else ""
        self._was_up = member is None or member.state is NodeState.UP
        self._cold_generation = member.tier(Tier.COLD).generation if member else 0

    def note_sent(self, sent: Sent, at: float, resend_at: float) -> None:
        """Record a sent request. It counts as a resend if it has the previous request's id.

        Args:
            sent: The request's id, node and deadline.
            at: When the request was sent.
            resend_at: When to resend the request if no answer has come.
        """
        is_resend = sent.rid == self.rid
        if is_resend:
            self.resend_count += 1
            if sent.link_epoch != self.link_epoch:
                self.has_changed_connection = True
        else:
            self.resend_count = 0
            self.has_changed_connection = False
            self.is_reserved = self.room_at is not None
            is_first_that_may_apply = not self.prior
            if is_first_that_may_apply:
                self.began = at

        # Count how often the same bytes go over the network again, which MAX_RESTARTS limits.
        was_large_body_sent = self.large_bytes > 0 and not self.has_asked_to_reserve
        node_has_kept_body = self.body_at.node == sent.node
        is_starting_over = is_resend or (was_large_body_sent and not node_has_kept_body)
        if is_starting_over and not sent.is_asking:  # A request for room has no body.
            self.restarts += 1

        self.node = sent.node
        self.rid = sent.rid
        self.link_epoch = sent.link_epoch
        self.stamp = sent.stamp
        self.kept_ms = sent.kept_ms
        self.large_bytes = sent.large_bytes
        self.is_asking = sent.is_asking
        self.sent_at = at
        self.resend_at = resend_at
        self.tries += 1

        # A kept body and a reservation are each valid for only one request, which was this one.
        self.body_at = _NO_REQUEST
        self.room_at = None
        self.has_asked_to_reserve = False

    def set_horizon(self, horizon: float) -> None:
        self.horizon = horizon

    def note_status(self, status: Status, *, lacks_body: bool) -> None:
        """Record what a reply means for later retries.

        ``lacks_body`` says that the node no longer has a body that the request referred to.
        """
        # A node keeps the large body of a request that it refuses, so a retry need not send it
        # again.
        node_has_body = self.large_bytes and not self.is_asking and not lacks_body
        if node_has_body:
            self.body_at = RequestRef(self.node, self.rid)

        # The last of many retries is often late, which should not hide that the node was fenced.
        if status is not Status.DEADLINE:
            self.fenced_by = self.node if status is Status.FENCED else None

        if status is Status.SHED:
            self.shed += 1
        elif status in TRY_AGAIN:
            self.is_polling = True  # The node is not ready, so keep asking.
        elif status is Status.UNKNOWN_OUTCOME:
            self.unknown_outcome_nodes += (self.node,)

    def note_reservation_reply(self, *, is_reserved: bool) -> None:
        """Record the answer to a request for room, which does not count as a try."""
        assert self.node is not None
        self.room_at = RequestRef(self.node, self.rid) if is_reserved else None
        self.has_asked_to_reserve = True
        self.tries -= 1 + self.resend_count  # Take back the request and its resends.

    def note_told_to_wait(self) -> None:
        """Keep the node's request to wait as the explanation of a timeout."""
        self.reason = self.reason or f"{self.node} is waiting for its disk or for another node"

    def postpone(self, until: float) -> None:
        """Send nothing for these keys before the time ``until``."""
        self.resend_at = until
        self.not_before = until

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

    def note_possibly_applied(self) -> None:
        """Record that the node may have applied the request, regardless of later answers."""
        self._possibly_applied_by = _NodeSnapshot(
            self.node or "", self._incarnation, self._cold_generation
        )

    def may_be_replicated(self, operation: Operation, router: Router | None) -> bool:
        """Return whether the request may have been replicated or handed over to another node.

        For a SET in a cluster without replicas, that is possible only if the node that received it
        has since left, or has handed its keys over.
        """
        if router is None or not router.tier_map.may_have_copies:
            return False
        if not operation.is_set or router.tier_map.copies > 1:
            return True

        node_still_has_its_keys = any(
            member.id == self.node and not member.handed_over for member in router.tier_map.present
        )
        return not node_still_has_its_keys

    def record_as_prior(self, operation: Operation) -> bool:
        """Make the next request refer to the current one, so that a new owner can deduplicate it.

        The key's new owner may already have a replica of the write, under the current request's id.
        A request has space for only one such id.

        Returns:
            False if an id had to be dropped, and the operation is not safe to apply twice.
        """
        if operation.is_set:
            self.prior = self.prior or self.rid  # All tries of a SET refer to the first request.
            return True

        is_single_key_write = operation.is_write and len(self.subset) == 1
        if not is_single_key_write:
            return True

        drops_earlier_id = self.prior != 0
        self.prior = self.rid
        return not drops_earlier_id or operation.is_repeatable

    def may_have_forgotten_write(self, node: str, member: Member | None) -> bool:
        """Return whether the node may have applied an earlier request and forgotten its id.

        That happens if the node has restarted, and has kept its cold tier.
        """
        if self._possibly_applied_by is None or member is None:
            return False

        before = self._possibly_applied_by
        has_restarted = before.node == node and before.incarnation != member.incarnation
        return has_restarted and before.cold_generation == member.tier(Tier.COLD).generation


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
        self._balance = RESERVE
        self._session_call_count = 0
        self._refilled_at = float("-inf")
        self._poll_at: dict[str, float] = {}
        self.denied = 0

    def spend(self, calls: int, now: float) -> bool:
        """Take one retry from the budget, or return False. ``calls`` counts all calls so far."""
        # Add the retries that were earned since the last refill, by time and by new calls.
        is_first_refill = self._refilled_at == float("-inf")
        if self._balance < RESERVE and not is_first_refill:
            elapsed_s = max(0.0, now - self._refilled_at)
            self._balance = min(RESERVE, self._balance + RESERVE_PER_S * elapsed_s)

        new_calls = calls - self._session_call_count
        self._balance = min(MAX_SAVED, self._balance + RETRY_SHARE * new_calls)
        self._session_call_count = calls
        self._refilled_at = now

        if self._balance < 1.0:
            self.denied += 1
            return False
        self._balance -= 1.0
        return True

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
