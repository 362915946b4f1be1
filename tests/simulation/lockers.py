"""Clients that take, extend and release locks with random TTLs, and the checker of what they see.

They run the client's own scripts, and its rounds of renewals. Now and then a call is cancelled. The
checker knows what callers were told, when the renewals of each holder were answered, and whether a
node has refused a lock out of doubt.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any
from unittest.mock import patch

from tests.harness.options import cluster_options
from tiercluster.calls import api, holds, locks
from tiercluster.calls.api import Swallowed
from tiercluster.calls.locks import LockState
from tiercluster.cluster.protocol.messages import CLAIM, Mode
from tiercluster.errors import TierclusterError
from tiercluster.node.peers import locks as lock_table
from tiercluster.store.operations import LockOp, Operation
from tiercluster.store.steps import Pause, Procedure
from tiercluster.values.keys import Space

from .client_model import SimClient
from .loop import Loop
from .node_model import SimNode
from .plan import PLANNED_FOR_ALL, Plan
from .promises import Call, Violation

ONE, FREE = "one holder at a time", "a free lock is granted"
LEASE_S, RENEW_S, ROUND_S = 2.5, 0.25, 0.5  # a quarter of the product's
CALL_S = 1.0
NAMES = [f"job{number}" for number in range(12)]
LOCKERS = 3  # for each client
TTLS = (0.3, 1.0, 2.0, 6.0, 600.0)
PAUSES_S = (0.05, 0.3, 1.0, 3.5)
CANCELS = 0.08  # of the calls
DRIFT_S = 0.01
STABLE_AFTER_S = (
    LEASE_S + 2 * CALL_S
)  # until no lock is left, once all is well and all have released


@contextmanager
def short_leases(loop: Loop) -> Iterator[None]:
    """The scripts have the world's clock and shorter leases, and holders numbers from the seed."""
    changes = [
        *((module, "monotonic", lambda: loop.now) for module in (holds, locks, api)),
        *((module, "LOCK_GRACE_S", LEASE_S) for module in (holds, lock_table)),
        (holds, "RENEW_S", RENEW_S),
        (holds, "ROUND_S", ROUND_S),
        (holds, "randbits", loop.random.getrandbits),
    ]
    with ExitStack() as stack:
        for change in changes:
            stack.enter_context(patch.object(*change))
        yield


@dataclass(slots=True)
class Tenure:
    """A lock as its holder sees it. ``heard``: when the last request was sent that confirmed it;
    ``until``: its end, or when it was given up; ``is_overtaken``: another has got it since."""

    client: str
    fence: int
    heard: float
    until: float
    is_overtaken: bool = False


@dataclass(slots=True)
class Stay:
    """A time in which a lock may be taken at its owner, because somebody asked for it."""

    until: float = inf


class Lockers:
    """With planned work only, the last client never renews, and no lock may be lost or refused."""

    def __init__(
        self, loop: Loop, plan: Plan, clients: list[SimClient], nodes: list[SimNode]
    ) -> None:
        self._loop, self._clients, self._nodes = loop, clients, nodes
        self._random = Random(f"lockers {plan.seed}")
        self._has_faults = plan.faults is not PLANNED_FOR_ALL
        self._tenures: dict[bytes, Tenure] = {}  # the last of each lock
        self._stays: dict[str, list[Stay]] = {name: [] for name in NAMES}
        self._is_on, self._working = True, 0
        options = cluster_options("", None, "cbor", CALL_S, "raise")
        self._apis = {c.name: api.Api(options, Space(b""), Swallowed()) for c in clients}
        for client in clients:
            self._go_on(client, self._keep(client))
            for _ in range(LOCKERS):
                self._go_on(client, self._work(client))

    @property
    def _is_planned(self) -> bool:
        """A node that stops while its disk is drained forgets, like one that crashes. After a
        reboot a node doubts the locks that it has saved."""
        remember = all(node.has_saved_always and not node.reboots for node in self._nodes)
        return not self._has_faults and remember

    def finish(self) -> None:
        """All release their locks. After a lease every lock must be granted."""
        self._is_on = False
        self._wait()
        self._loop.run(self._loop.now + STABLE_AFTER_S)
        self._go_on(self._clients[0], self._take_all(self._clients[0]))
        self._wait()

    def _wait(self) -> None:
        while self._working:
            self._loop.run(self._loop.now + 0.1)

    # --- what clients do ------------------------------------------------------------------------

    def _keep(self, client: SimClient) -> Procedure[None]:
        is_silent = not self._has_faults and client is self._clients[-1]
        kept = self._apis[client.name].holds
        while True:
            yield Pause(RENEW_S)
            yield from kept.last_round() if is_silent else kept.tend()

    def _work(self, client: SimClient) -> Procedure[None]:
        self._working += 1
        while self._is_on:
            yield Pause(self._random.uniform(0.0, 0.3))
            name = self._random.choice(NAMES)
            lock = LockState(self._apis[client.name], name, self._random.choice(TTLS))
            self._stays[name].append(stay := Stay())
            if (tenure := (yield from self._acquire(client, name, lock, stay))) is not None:
                yield from self._hold(name, lock, tenure)
                yield from self._release(name, lock, tenure, stay)
        self._working -= 1

    def _acquire(
        self, client: SimClient, name: str, lock: LockState, stay: Stay
    ) -> Procedure[Tenure | None]:
        began = self._loop.now
        is_granted = yield from self._call(lock.acquire(0))
        if is_granted:
            tenure = Tenure(client.name, lock.version, began, began + lock.ttl)
            self._judge_grant(name, lock.encoded_key, tenure)
            return tenure
        if is_granted is False and self._loop.now < began + lock.ttl:
            self._judge_refusal(name, began, stay)
        is_quick = is_granted is False and self._loop.now - began < DRIFT_S
        stay.until = -inf if is_quick else self._left_behind()
        return None

    def _hold(self, name: str, lock: LockState, tenure: Tenure) -> Procedure[None]:
        for _ in range(self._random.randint(1, 3)):
            yield Pause(self._random.choice(PAUSES_S))
            if not self._is_on:
                return
            if (yield from self._call(lock.locked())) is False:
                self._judge_loss(f"{name} is not locked", tenure)
            began, ttl = self._loop.now, self._random.choice(TTLS)
            tenure.until = min(tenure.until, began + ttl)
            match (yield from self._call(lock.extend(ttl))):
                case True:
                    self._judge_assurance(f"{name} is extended", tenure)
                    tenure.fence, tenure.heard, tenure.until = lock.version, began, began + ttl
                case False:
                    self._judge_loss(f"{name} is not extended", tenure)
                    tenure.until = -inf
                    return
                case None if not lock.version:  # cancelled while it gave up a lost lock
                    tenure.until = -inf
                    return

    def _release(self, name: str, lock: LockState, tenure: Tenure, stay: Stay) -> Procedure[None]:
        began, until, was_overtaken = self._loop.now, tenure.until, tenure.is_overtaken
        tenure.until = -inf
        was_held = yield from self._call(lock.release())
        if was_held and was_overtaken:
            raise Violation(ONE, f"{tenure.client} is told that it had {name} to the end")
        if was_held is False and began < tenure.heard + LEASE_S:
            self._judge_loss(f"{name} is not released", Tenure(tenure.client, 0, began, until))
        stay.until = self._loop.now if was_held else self._left_behind()

    def _left_behind(self) -> float:
        """By when a lock is gone that a failed call has left. A restart may come in between."""
        return self._loop.now + 4 * CALL_S

    def _take_all(self, client: SimClient) -> Procedure[None]:
        self._working += 1
        for name in NAMES:
            if not (yield from LockState(self._apis[client.name], name, 600.0).acquire(0)):
                raise Violation(FREE, f"{name} is refused at the end")
        self._working -= 1

    def _call(self, procedure: Procedure[bool]) -> Procedure[bool | None]:
        """None if it fails, or is cancelled."""
        is_cancelled = self._random.random() < CANCELS
        with suppress(TierclusterError, CancelledError):
            if is_cancelled:
                yield Cancel(self._random.uniform(0.0, 0.002))
            return (yield from procedure)
        return None

    # --- the checker ----------------------------------------------------------------------------

    def _judge_grant(self, name: str, encoded_key: bytes, new: Tenure) -> None:
        old, now = self._tenures.get(encoded_key), self._loop.now
        self._loop.note(new.client, f"holds {name}: {new}")
        if old is not None:
            is_excused = not self._is_planned and now > old.heard + LEASE_S - DRIFT_S
            if now < old.until - DRIFT_S and not is_excused:
                raise Violation(ONE, f"{name} is granted at {now:.4f}: {new}, beside {old}")
            if new.fence <= old.fence:
                raise Violation(ONE, f"the fence of {name} does not grow: {old}, then {new}")
            old.is_overtaken = True
        self._tenures[encoded_key] = new

    def _judge_assurance(self, what: str, tenure: Tenure) -> None:
        if tenure.is_overtaken:
            raise Violation(ONE, f"{what}, though another has had it: {tenure}")

    def _judge_loss(self, what: str, tenure: Tenure) -> None:
        if self._is_planned and self._loop.now < tenure.until - DRIFT_S:
            raise Violation(ONE, f"{what} at {self._loop.now:.4f}: {tenure}")

    def _judge_refusal(self, name: str, began: float, own: Stay) -> None:
        is_free = all(stay is own or stay.until < began for stay in self._stays[name])
        cores: list[Any] = [node.core for node in self._nodes if node.core is not None]
        has_doubted = any(core.engine.locks.table.refused for core in cores)
        if self._is_planned and (is_free or has_doubted):
            raise Violation(FREE, f"{name} is refused at {self._loop.now:.4f}")

    def _judge_answers(self, asked: LockOp, sent: float) -> None:
        """A renewal that comes within the lease must be accepted, whatever has crashed."""
        columns = asked.keys, asked.claims, asked.ttls, asked.answers
        for key, claim, ttl, fence in zip(*columns, strict=True):
            if (tenure := self._tenures.get(key)) is None:
                continue
            if fence == tenure.fence:
                tenure.heard = max(tenure.heard, sent)
            is_its = asked.mode is Mode.REPLACE and CLAIM.unpack(claim)[1] == tenure.fence
            is_timely = asked.until < min(tenure.until, tenure.heard + LEASE_S) - DRIFT_S
            if fence == 0 and ttl and is_its and is_timely:  # no time left: a release
                raise Violation(ONE, f"a renewal at {sent:.4f} is refused: {tenure}")

    # --- running scripts ------------------------------------------------------------------------

    def _go_on(self, client: SimClient, procedure: Any, error: BaseException | None = None) -> None:
        if not client.is_running:
            self._loop.after(0.05, self._go_on, client, procedure, error)
            return
        cancel = None
        try:
            step = procedure.send(None) if error is None else procedure.throw(error)
            if isinstance(step, Cancel):
                cancel, step = step, procedure.send(None)
        except StopIteration:
            return
        if isinstance(step, Pause):
            self._loop.after(step.seconds, self._go_on, client, procedure)
        else:
            self._ask(client, procedure, step, cancel)

    def _ask(
        self, client: SimClient, procedure: Any, step: Operation, cancel: Cancel | None
    ) -> None:
        sent = self._loop.now
        step.until = min(step.until, sent + CALL_S)
        call, ends = (
            Call(client.name, "step of a lock", b"-" + step.keys[0].hex().encode()),
            [procedure],
        )

        def ended(error: BaseException | None) -> None:
            if isinstance(step, LockOp):
                self._judge_answers(step, sent)
            self._loop.after(0.0, self._go_on, client, ends.pop(), error)

        def cancelled() -> None:
            if ends:
                client.cancel(call)
                ended(CancelledError())

        client.begin(step, call, step.until - sent, lambda call: ended(call.error))
        if cancel is not None:
            self._loop.after(cancel.seconds, cancelled)


class Cancel(Pause):
    """A step that cancels the next one after so long."""
