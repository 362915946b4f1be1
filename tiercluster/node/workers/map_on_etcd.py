"""Follows a map that is kept in etcd, in place of a voter's Raft worker.

It has the same methods (`propose`, `barrier`, `stop`) and sends the same events. `EtcdDriver` makes
the decisions.
"""

from __future__ import annotations

import logging
import random
import select
import threading
import uuid
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from tiercluster.common.clock import monotonic
from tiercluster.tiermap.etcd import EtcdDriver, EtcdError, MapLog
from tiercluster.tiermap.raft import Applied, BarrierDone, ConsensusEvent

from .etcd_gateway import EtcdClient
from .inbox import Inbox

BEAT_S = 0.5  # between reads while nothing happens; they prove that etcd has a quorum
INBOX_LIMIT = 1000
TURN_LIMIT = 16  # proposals per write; fits etcd's request limit even at their maximum size

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Barrier:
    barrier_id: str
    requested_at: float


class MapOnEtcd:
    """The thread that reads and changes the tier map in etcd, in place of a Raft worker.

    ``deliver`` is called from that thread, and must only enqueue.
    """

    has_vote = False

    def __init__(
        self,
        node: str,
        name: str,
        gateway: EtcdClient,
        deliver: Callable[[ConsensusEvent[Any]], object],
    ) -> None:
        self._gateway = gateway
        self._log = MapLog(name, node, gateway.call)
        self._deliver = deliver
        self._inbox: Inbox[bytes | _Barrier] = Inbox(INBOX_LIMIT)
        self._stopping = threading.Event()
        self._busy_from = monotonic()  # in the future while the thread waits for its next turn
        self._driver = EtcdDriver(self._log, self._busy_from)
        self._thread = threading.Thread(target=self._run, name="map-on-etcd", daemon=True)

    # --- from any thread ------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()

    def propose(self, frame: bytes) -> bool:
        """Enqueue a command, and return False if too many are waiting.

        True does not mean committed. A command that etcd does not accept is dropped, and its
        proposer tries again.
        """
        return self._inbox.tell(frame)

    def barrier(self, barrier_id: str) -> None:
        """Have `BarrierDone` delivered once all earlier commits are applied here, or on timeout."""
        if not self._inbox.tell(_Barrier(barrier_id, monotonic())):
            self._deliver(BarrierDone(barrier_id, ok=False))

    def stop(self, timeout_s: float = 2.0) -> None:
        self._stopping.set()  # seen within BEAT_S
        if self._thread.ident is not None:
            self._thread.join(timeout_s)

    @property
    def stalled_s(self) -> float:
        """For how long the thread has been busy with its current turn, as in a DNS lookup."""
        return max(monotonic() - self._busy_from, 0.0)

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._stopping.is_set():
            self._busy_from = monotonic()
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
        frames = self._drain_inbox()
        has_fired = self._gateway.poll_watch()
        events = self._driver.exchange(uuid.uuid4().hex, frames)
        self._deliver_all(events)
        if frames:
            self._compact()
        elif not has_fired and any(isinstance(event, Applied) for event in events):
            self._gateway.close_watch()  # it has missed a change: replace it

    def _drain_inbox(self) -> list[bytes]:
        """Take messages from the inbox, and return the tier map commands among them.

        The other messages are barriers, which are passed to the `EtcdDriver`. A barrier is a
        request to be told once this node has applied everything committed before it.
        """
        taken = self._inbox.drain(TURN_LIMIT)
        for message in taken:
            if isinstance(message, _Barrier):
                self._driver.barrier(message.barrier_id, message.requested_at)
        return [message for message in taken if isinstance(message, bytes)]

    def _compact(self) -> None:
        try:
            self._log.compact()
        except EtcdError as error:
            log.warning("cannot compact the map's log in etcd: %s", error)

    def _succeeded(self) -> None:
        self._deliver_all(self._driver.on_success(monotonic()))
        poll = select.poll()
        poll.register(self._inbox.fileno(), select.POLLIN)
        if self._gateway.watch is not None:
            poll.register(self._gateway.watch, select.POLLIN)
        self._busy_from = monotonic() + BEAT_S
        poll.poll(BEAT_S * 1000)

    def _failed(self, reason: str) -> None:
        self._deliver_all(self._driver.on_failure(reason, monotonic()))
        pause_s = self._driver.pause_s * random.uniform(0.5, 1.0)
        self._busy_from = monotonic() + pause_s
        self._stopping.wait(pause_s)

    def _deliver_all(self, events: Iterable[ConsensusEvent[Any]]) -> None:
        for event in events:
            self._deliver(event)
