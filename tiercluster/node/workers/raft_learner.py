"""Tests the disk and network of a node that is about to become a Raft voter (a learner).

The test runs before any quorum depends on the node. The learner writes to its disk, opens its Raft
port, and greets the voters. Each voter answers at the address that the tier map has for the
learner, with the keys that the two will use, so an answer proves both directions. The learner needs
no log: it subscribes to the tier map, from which the next log begins (groups.py).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from tiercluster.common.clock import monotonic
from tiercluster.tiermap.raft.events import ConsensusEvent, LearnerStatus
from tiercluster.tiermap.raft.files import JournalError, cannot_write, replace_durably
from tiercluster.tiermap.raft.links import Links, OwnStatus
from tiercluster.tiermap.raft.settings import RaftKeys, RaftSettings

from .raft_transport import ZmqWire

RETRY_S = 1.0  # until a port, a disk or a voter that has refused is tried again


class Learner:
    """A thread that tests whether this node could vote: it tries its disk and greets the voters.

    Args:
        settings: Its ``peers`` are the current voters.
        since: The map version that asked for the change of voters.
        deliver: Called with the `LearnerStatus` whenever that changes.
        wait: Blocks until no earlier worker of this process holds the Raft port.
    """

    def __init__(
        self,
        settings: RaftSettings,
        since: int,
        deliver: Callable[[ConsensusEvent[Any]], None],
        wait: Callable[[], None],
    ) -> None:
        self.since = since
        self._settings = settings
        self._deliver = deliver
        self._wait_for_port = wait
        self._reported: LearnerStatus | None = None
        self._stopping = threading.Event()
        self._wire: ZmqWire | None = None
        self._thread = threading.Thread(target=self._run, name="learner", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def use_keys(self, keys: RaftKeys) -> None:
        self._settings = replace(self._settings, keys=keys)

    def stop(self) -> None:
        """Tell the thread to end, without waiting. `join` waits until the port is free."""
        self._stopping.set()
        wire = self._wire  # The thread may clear the attribute at any moment.
        if wire is not None:
            wire.wake()

    def join(self) -> None:
        self._thread.join()

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def _run(self) -> None:
        """Test the disk and then the network until stopped, and start over after a failure."""
        # Report a problem first, so that it stands if the trial write hangs.
        self._report(LearnerStatus(self.since, problem="its disk has not finished a trial write"))
        self._wait_for_port()

        while not self._stopping.is_set():
            try:
                self._try_disk()
                self._greet_voters()
            except JournalError as error:
                self._report(LearnerStatus(self.since, problem=str(error)))
                self._stopping.wait(RETRY_S)

    def _try_disk(self) -> None:
        """Write and delete a small file, and raise `JournalError` if that fails."""
        path = self._settings.directory.with_name("raft.trial")
        replace_durably(path, b"trial", self._settings.fsync)
        try:
            path.unlink()
        except OSError as error:
            raise cannot_write(path, error) from error

    def _greet_voters(self) -> None:
        """Exchange hello messages with the voters until stopped, and report which ones answer."""
        wire = self._wire = ZmqWire(self._settings)
        try:
            links = self._make_links(wire)
            redial_at = monotonic() + RETRY_S
            while not self._stopping.is_set():
                links.tick()  # sends the hellos that are due
                self._report(LearnerStatus(self.since, links.linked))
                wire.poll(self._settings.keep_warm_s)  # waits for answers

                # A voter refuses our key until it has heard of this node, and ZeroMQ does not retry
                # after a refusal. Setting the keys again opens new connections.
                keys = self._settings.keys
                is_voter_missing = len(links.linked) < len(self._settings.peers)
                if keys and is_voter_missing and monotonic() > redial_at:
                    redial_at = monotonic() + RETRY_S
                    wire.use_keys(keys)
        finally:
            self._wire = None
            wire.close()

    def _make_links(self, wire: ZmqWire) -> Links:
        """Create the `Links` that exchange hello messages with the voters, without running Raft."""
        settings = self._settings
        links = Links(
            node_id=settings.node_id,
            peers=frozenset(dict(settings.peers)),
            cluster=settings.cluster,
            group=settings.group,
            wire=wire,
            clock=monotonic,
            session=time.time_ns(),
            keep_warm_s=settings.keep_warm_s,
            link_timeout_s=settings.link_timeout_s,
        )

        # Raft would supply these callbacks. A learner has no log, so it reports an empty one, and
        # ignores whatever it hears about the voters.
        links.status = lambda: OwnStatus(term=0, last_index=0, applied=0, digest="")
        links.on_hello = lambda peer, hello: None
        links.on_newer_voters = lambda peer: None
        links.on_new_session = lambda: None

        wire.deliver = links.receive
        return links

    def _report(self, status: LearnerStatus) -> None:
        if status != self._reported:
            self._reported = status
            self._deliver(status)
