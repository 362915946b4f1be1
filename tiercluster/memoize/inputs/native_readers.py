"""Decides whether a run may have read files without Python's knowledge.

Any library may do that, unless it is known not to. So a gap in our knowledge can only cost a
needless search or a needless miss.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

from .named_files import CallStrings
from .watching import Watch

# These open their files through Python, or first expand the path.
_LIBRARIES_THAT_READ_IN_PYTHON = frozenset(
    (
        *("tiercluster", "numpy", "pandas", "sklearn", "matplotlib", "seaborn", "tqdm", "yaml"),
        *("pydantic", "pydantic_settings", "dotenv", "requests", "httpx", "openai", "anthropic"),
    )
)
# These parts of the standard library read natively, or pass work to threads that we do not watch.
_STANDARD_MODULES_THAT_READ_UNSEEN = frozenset(
    ("ctypes", "dbm", "shelve", "sqlite3", "_sqlite3", "multiprocessing", "queue", "importlib")
)
_PACKAGES_THAT_READ_IN_PYTHON = _LIBRARIES_THAT_READ_IN_PYTHON | (
    sys.stdlib_module_names - _STANDARD_MODULES_THAT_READ_UNSEEN
)


def native_readers_among(packages: Iterable[str]) -> set[str]:
    """Return the top-level packages that may read files in native code."""
    return set(packages) - _PACKAGES_THAT_READ_IN_PYTHON


def may_read_unseen(watch: Watch, strings: CallStrings) -> bool:
    """Return whether a run has had a library, an object or a process that may read files unseen."""
    if strings.has_unknown_objects or watch.has_workers or watch.command_words:
        return True

    unpickled = {module.partition(".")[0] for module, _name in watch.unpickled}
    return bool(native_readers_among({*strings.packages, *watch.libraries, *unpickled}))
