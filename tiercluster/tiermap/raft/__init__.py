"""The Raft consensus: a hardened pysyncobj, driven by one worker. Nothing else imports pysyncobj.

- A *member* is here one participant in Raft, with its log. It runs inside a node that votes.
- A *group* is one set of voters. Each change of the voters starts a new group, with a new log.
- A *learner* is a node that is about to get a vote, and tests its links to the voters.
- A *session* is a number that identifies one run of a member, and rises at each restart.
- A *barrier* is a no-op entry. Once a node has applied its own barrier, it has applied everything
  that was committed before.
- The *reserve* is a file that only takes up room, and is shrunk when the disk is full.

admission.py explains how a member with an empty disk gets its vote, and docs/design/pysyncobj.md
which hazards of the library are closed, and how.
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
