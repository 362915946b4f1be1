"""The consensus: a hardened pysyncobj, driven by one worker. No other folder imports pysyncobj.

admission.py explains how a member without a marker gets its vote,
docs/decisions/0003-raft-hardening.md which hazards of the library are closed, and how.
"""

from tiercluster.tiermap.sockets.connections import Connections, Places, hang_up, source_of
from tiercluster.tiermap.sockets.dialer import Dialer, Open, Way
from tiercluster.tiermap.sockets.listener import Listener

from . import groups
from .events import (
    Applied,
    BarrierDone,
    Counted,
    Healed,
    LeaderStatus,
    Reached,
    ReplicaEvent,
    Sick,
    Stalled,
    Superseded,
)
from .files import DamagedError, JournalError
from .learner import Learner
from .lock import lock_directory
from .machine import Machine
from .replica import Replica
from .settings import MAX_FRAME_BYTES, RaftKeys, ReplicaSettings

__all__ = [
    "MAX_FRAME_BYTES",
    "Applied",
    "BarrierDone",
    "Connections",
    "Counted",
    "DamagedError",
    "Dialer",
    "Healed",
    "JournalError",
    "LeaderStatus",
    "Learner",
    "Listener",
    "Machine",
    "Open",
    "Places",
    "RaftKeys",
    "Reached",
    "Replica",
    "ReplicaEvent",
    "ReplicaSettings",
    "Sick",
    "Stalled",
    "Superseded",
    "Way",
    "groups",
    "hang_up",
    "lock_directory",
    "source_of",
]
