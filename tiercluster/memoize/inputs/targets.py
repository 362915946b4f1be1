"""The functions that `patches` wraps, as they are when the first function is decorated.

`patches` is loaded only by the first miss. By then, a test may have put a mock in place of one of
these functions, or of its whole class.
"""

from __future__ import annotations

import builtins
import os
import threading
from importlib import _bootstrap
from pathlib import PurePath
from queue import Queue
from typing import Final

from tiercluster.common.patching import Target
from tiercluster.platforms.paths import NATIVE_TESTS

STAT: Final = Target(os, "stat")
LSTAT: Final = Target(os, "lstat")
ACCESS: Final = Target(os, "access")
PATH_TO_TEXT: Final = Target(PurePath, "__str__")
EXPAND_USER: Final = Target(os.path, "expanduser")
JOIN: Final = Target(os.path, "join")
READ_VARIABLE: Final = Target(os._Environ, "__getitem__")
LIST_VARIABLES: Final = Target(os._Environ, "__iter__")
START_THREAD: Final = Target(threading.Thread, "start")
QUEUE_PUT: Final = Target(Queue, "put")
QUEUE_TAKE: Final = Target(Queue, "_get")
IMPORT_CHECK: Final = Target(_bootstrap, "_sanity_check")
IMPORT: Final = Target(builtins, "__import__")
NATIVE_FILE_TESTS: Final = tuple(Target(os.path, name) for name in NATIVE_TESTS.values())
