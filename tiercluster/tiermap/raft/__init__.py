"""The consensus: a hardened pysyncobj, driven by one worker. No other folder imports pysyncobj.

admission.py explains how a member without a marker gets its vote,
docs/design/pysyncobj.md which hazards of the library are closed, and how.
"""

from . import groups
from .consensus import Application
from .events import (
    Applied,
    BarrierDone,
    ConsensusEvent,
    Healed,
    LeaderStatus,
    LearnerStatus,
    RaftCounters,
    Sick,
    Stalled,
    Superseded,
)
from .files import JournalError, lock_directory
from .settings import RaftKeys, RaftSettings

__all__ = [
    "Application",
    "Applied",
    "BarrierDone",
    "ConsensusEvent",
    "Healed",
    "JournalError",
    "LeaderStatus",
    "LearnerStatus",
    "RaftCounters",
    "RaftKeys",
    "RaftSettings",
    "Sick",
    "Stalled",
    "Superseded",
    "groups",
    "lock_directory",
]
