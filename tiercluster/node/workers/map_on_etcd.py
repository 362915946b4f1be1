"""The thread that reads and changes the tier map when it is kept in etcd instead of Raft.

It has the same methods as a Raft worker (`propose`, `barrier`, `stop`), and sends the same events.
`EtcdDriver` makes the decisions.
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
        self._etcd = gateway
        self._map_log = MapLog(name, node, gateway.call)
        self._deliver = deliver
        self._inbox: Inbox[bytes | _Barrier] = Inbox(INBOX_LIMIT)
        self._stopping = threading.Event()
        self._busy_since = monotonic()  # in the future while the thread waits for its next turn
        self._driver = EtcdDriver(self._map_log, self._busy_since)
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
        return max(monotonic() - self._busy_since, 0.0)

    # --- the thread -----------------------------------------------------------------------------

    def _run(self) -> None:
        """Synchronize the tier map with etcd until stopped, and retry after any error."""
        while not self._stopping.is_set():
            self._busy_since = monotonic()
            try:
                self._exchange_with_etcd()
            except EtcdError as error:
                self._report_failure_and_back_off(str(error))
            except Exception as error:  # log it, and try again
                log.critical(
                    "internal error while using etcd; please report this as a bug", exc_info=True
                )
                self._report_failure_and_back_off(f"internal error: {error!r}")
            else:
                self._report_success_and_wait()
        self._etcd.close()

    def _exchange_with_etcd(self) -> None:
        """Write the queued commands to etcd, and deliver the changes that were committed there."""
        # The inbox has commands for the tier map, and barriers, which go to the driver.
        messages = self._inbox.drain(TURN_LIMIT)
        for message in messages:
            if isinstance(message, _Barrier):
                self._driver.barrier(message.barrier_id, message.requested_at)
        commands = [message for message in messages if isinstance(message, bytes)]

        watch_reported_change = self._etcd.poll_watch()  # A watch is etcd's stream of changes.
        events = self._driver.exchange(uuid.uuid4().hex, commands)
        self._deliver_all(events)

        if commands:
            # Remove old versions of the tier map from etcd. A failure is only logged.
            try:
                self._map_log.compact()
            except EtcdError as error:
                log.warning(
                    "old versions of the tier map could not be removed from etcd, and still take "
                    "up space there: %s",
                    error,
                )
            return

        # A change that the watch did not announce shows that it is broken. A new one is opened.
        has_map_changed = any(isinstance(event, Applied) for event in events)
        if has_map_changed and not watch_reported_change:
            self._etcd.close_watch()

    def _report_success_and_wait(self) -> None:
        """Report that etcd works, and sleep until a command, a change or the next regular read."""
        self._deliver_all(self._driver.on_success(monotonic()))

        poll = select.poll()
        poll.register(self._inbox.fileno(), select.POLLIN)
        if self._etcd.watch is not None:
            poll.register(self._etcd.watch, select.POLLIN)

        self._busy_since = monotonic() + BEAT_S  # Sleeping does not count as a stall.
        poll.poll(BEAT_S * 1000)

    def _report_failure_and_back_off(self, reason: str) -> None:
        """Report that etcd cannot be used, and sleep for a randomized pause before the retry."""
        self._deliver_all(self._driver.on_failure(reason, monotonic()))
        pause_s = self._driver.pause_s * random.uniform(0.5, 1.0)
        self._busy_since = monotonic() + pause_s
        self._stopping.wait(pause_s)

    def _deliver_all(self, events: Iterable[ConsensusEvent[Any]]) -> None:
        for event in events:
            self._deliver(event)
