"""The settings and the state that all of a client's transfers of large values share."""

from __future__ import annotations

from dataclasses import dataclass, field
from operator import methodcaller
from typing import TYPE_CHECKING

from tiercluster.cluster.protocol.speeds import Speeds
from tiercluster.common.clock import monotonic
from tiercluster.common.threads import process
from tiercluster.operations.steps import Pause, Procedure
from tiercluster.tiermap import TierMap

from .tickets import Detours, IdleChannels

if TYPE_CHECKING:
    from .channels import Channel

MAX_UPLOADS = 4  # the most concurrent uploads of one client
QUEUE_PAUSE_S = 0.002  # a queued upload sleeps this long for each upload ahead of it
MAX_QUEUE_PAUSE_S = 0.25
STALLED_S = 5.0  # after a disk was too slow, values that fit an entry avoid files for this long
SLICE_S = 1.0  # the longest that a call waits for its channels without doing anything else


class DiskSizes:
    """A client's cache of the members' disk sizes, which is valid for one tier map.

    Threads may share it: a lost update only costs one more request.
    """

    def __init__(self) -> None:
        # One tuple, so that another thread never sees a map with the sizes of a different map.
        self._map_and_sizes: tuple[TierMap | None, dict[str, int]] = None, {}

    def for_map(self, tier_map: TierMap) -> dict[str, int]:
        """Return the known disk sizes in bytes by member id. The caller may add to the dict."""
        cached_map, sizes = self._map_and_sizes
        if cached_map != tier_map:
            sizes = {}
            self._map_and_sizes = tier_map, sizes
        return sizes


class UploadQueue:
    """A queue that limits a client to MAX_UPLOADS concurrent uploads.

    Without a limit, uploads would slow each other down until most timed out. Threads and event
    loops may share the queue, because each change is one atomic call.
    """

    def __init__(self) -> None:
        self._queues: dict[tuple[int, int], list[object]] = {}  # by process
        self._progress_at = 0.0
        self._stalled_until = 0.0

    @property
    def has_stalled(self) -> bool:
        """Whether an upload has found the cluster's disks too slow within the last STALLED_S."""
        return monotonic() < self._stalled_until

    def note_stall(self) -> None:
        self._stalled_until = monotonic() + STALLED_S

    def note_progress(self) -> None:
        self._progress_at = monotonic()

    def run_in_turn(self, upload: Procedure[int], timeout: float) -> Procedure[int]:
        """Run an upload once fewer than MAX_UPLOADS are ahead of it, and return its result.

        The upload also starts if the running uploads make no progress for about ``timeout``
        seconds. Otherwise, in an outage, it would wait for the timeouts of all uploads ahead of it.
        """
        queue = self._queues.setdefault(process(), [])
        queued_at = monotonic()
        try:
            queue.append(upload)
            while True:
                must_finish_first = queue.index(upload) + 1 - MAX_UPLOADS
                if must_finish_first <= 0:
                    break

                stop_waiting_at = max(queued_at, self._progress_at) + timeout + SLICE_S
                if monotonic() > stop_waiting_at:
                    break
                yield Pause(min(must_finish_first * QUEUE_PAUSE_S, MAX_QUEUE_PAUSE_S))

            return (yield from upload)
        finally:
            queue.remove(upload)


@dataclass(frozen=True, slots=True)
class TransferContext:
    """The settings and shared state for all of one client's transfers of large values.

    Attributes:
        timeout: The seconds without progress after which a transfer fails.
        is_proxied: The client uses a proxy. It then opens no extra TCP connections for transfers,
            because they would only share the proxy's connection.
    """

    timeout: float
    is_proxied: bool = False
    channels: IdleChannels[Channel] = field(
        default_factory=lambda: IdleChannels(methodcaller("close"))
    )
    detours: Detours = field(default_factory=Detours)
    disk_sizes: DiskSizes = field(default_factory=DiskSizes)
    speeds: Speeds = field(default_factory=Speeds)
    uploads: UploadQueue = field(default_factory=UploadQueue)
