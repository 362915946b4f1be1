"""Follows a map that is kept in etcd, in place of a voter's Raft worker.

It has the same methods (`propose`, `barrier`, `stop`) and sends the same events. While etcd is
unreachable or failing, the node is `Sick`: it keeps the last map, and follows another member if one
still reaches etcd. It keeps retrying, and is `Healed` once that succeeds.
"""

from __future__ import annotations

import logging
import math
import random
import select
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tiercluster.node.inbox import Inbox
from tiercluster.tiermap.etcd import EtcdError, Gateway, MapLog
from tiercluster.tiermap.raft import (
    Applied,
    BarrierDone,
    ConsensusEvent,
    Healed,
    LeaderStatus,
    Sick,
)

BEAT_S = 0.5  # between reads while nothing happens; they prove that etcd has a quorum
PATIENCE_S = 1.5  # without a success; an election of etcd takes about a second
PAUSE_S, LONGEST_PAUSE_S = 0.05, 0.8  # between tries that fail; doubles
BARRIER_S = 2.0
INBOX_LIMIT = 1000
TURN_LIMIT = 16  # proposals per write; fits etcd's request limit even at their maximum size
SAY_EACH_S = 10.0  # minimum time between reports of different etcd errors
# The term tells the coordinator that a status does not come from a feed.
WITH_ETCD, WITHOUT = LeaderStatus("etcd", False, True, 1), LeaderStatus(None, False, False, 1)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Barrier:
    token: str
    until: float


class MapOnEtcd:
    """``deliver`` is called from its thread and must only enqueue."""

    has_vote = False

    def __init__(
        self,
        node: str,
        name: str,
        gateway: Gateway,
        deliver: Callable[[ConsensusEvent[Any]], object],
    ) -> None:
        self._gateway = gateway
        self._log = MapLog(name, node, gateway.call)
        self._deliver = deliver
        self._inbox: Inbox[bytes | _Barrier] = Inbox(INBOX_LIMIT)
        self._stopping = threading.Event()
        self._cut_until = 0.0
        self._barriers: list[_Barrier] = []
        self._status: LeaderStatus | None = None
        self._sick, self._say_at = "", 0.0
        self._is_in_doubt = False  # the last turn failed
        self._pause_s = PAUSE_S
        self._turned_at = self._well_at = time.monotonic()
        self._thread = threading.Thread(target=self._run, name="map-on-etcd", daemon=True)

    # --- from any thread ------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def propose(self, frame: bytes) -> bool:
        """Enqueue a command; False if too many are waiting. True does not mean committed: one that
        etcd does not take is dropped, and its proposer tries again."""
        return self._inbox.tell(frame)

    def barrier(self, token: str) -> None:
        """BarrierDone follows once all earlier commits are applied here; not ok if that takes
        longer than BARRIER_S."""
        if not self._inbox.tell(_Barrier(token, time.monotonic() + BARRIER_S)):
            self._deliver(BarrierDone(token, ok=False))

    def cut_off(self, until: float) -> None:
        """Treat etcd as unreachable until this monotonic time, for a game day."""
        self._cut_until = until

    def stop(self, timeout_s: float = 2.0) -> None:
        self._stopping.set()  # seen within BEAT_S
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    @property
    def stalled_s(self) -> float:
        """Seconds since the thread's last turn. A DNS lookup may block it."""
        return time.monotonic() - self._turned_at

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._stopping.is_set():
            self._turned_at = time.monotonic()
            try:
                self._turn()
            except EtcdError as error:
                self._failed(str(error))
            except Exception as error:  # log it, and try again
                log.critical("the map on etcd failed", exc_info=True)
                self._failed(f"internal error: {error!r}")
            else:
                self._succeeded()
        self._gateway.close()

    def _turn(self) -> None:
        frames = self._take()
        if time.monotonic() < self._cut_until:
            raise EtcdError("cut off from etcd by a game day")
        has_rung = self._gateway.listen()
        if frames or self._is_in_doubt:  # after a failure, show that etcd takes writes, too
            self._log.append(uuid.uuid4().hex, frames)
        states = self._log.read()
        for state in states:
            self._deliver(Applied(state))
        self._end_barriers(ok=True)
        if frames:
            self._shorten()
        elif states and not has_rung:
            self._gateway.hang_up()  # the watch missed a change: replace it

    def _take(self) -> list[bytes]:
        taken = self._inbox.drain(TURN_LIMIT)
        self._barriers += [one for one in taken if isinstance(one, _Barrier)]
        return [one for one in taken if isinstance(one, bytes)]

    def _end_barriers(self, ok: bool, until: float = math.inf) -> None:
        ended = [barrier for barrier in self._barriers if barrier.until <= until]
        self._barriers = [barrier for barrier in self._barriers if barrier.until > until]
        for barrier in ended:
            self._deliver(BarrierDone(barrier.token, ok))

    def _shorten(self) -> None:
        try:
            self._log.shorten()
        except EtcdError as error:
            log.warning("cannot compact the map's log in etcd: %s", error)

    # --- how it went ----------------------------------------------------------------------------

    def _succeeded(self) -> None:
        self._well_at, self._pause_s, self._is_in_doubt = time.monotonic(), PAUSE_S, False
        self._tell(WITH_ETCD)
        if self._sick:
            self._sick = ""
            self._deliver(Healed())
        poll = select.poll()
        poll.register(self._inbox.fileno(), select.POLLIN)
        if self._gateway.bell is not None:
            poll.register(self._gateway.bell, select.POLLIN)
        poll.poll(BEAT_S * 1000)

    def _failed(self, reason: str) -> None:
        self._is_in_doubt = True
        self._turned_at = now = time.monotonic()
        self._end_barriers(ok=False, until=now)
        if now - self._well_at > PATIENCE_S:
            self._tell(WITHOUT)
            if not self._sick or (reason != self._sick and now >= self._say_at):
                self._sick, self._say_at = reason, now + SAY_EACH_S
                self._deliver(Sick(reason))
        self._stopping.wait(self._pause_s * random.uniform(0.5, 1.0))
        self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)

    def _tell(self, status: LeaderStatus) -> None:
        if status != self._status:
            self._status = status
            self._deliver(status)
