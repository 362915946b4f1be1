"""Decides which environment variables of libraries can change a result, and where each is checked.

    named after a library that the call uses, like POLARS_MAX_ROWS --> in the key, if it is set
    any other that a library was seen to read ----------------------> in the trace

The first rule also covers what a library reads in native code or during its import. Neither rule
applies to a variable that only says how a program runs, such as a proxy or a number of threads.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from functools import lru_cache
from typing import Any

from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.libraries import is_library, library_version, required_versions
from tiercluster.memoize.code.origins import MAX_MODULES
from tiercluster.memoize.hashing.secrets import is_secret, raw_environment

from . import environment

# These words show that a variable is about logs, terminals, caches, the network or a process.
_OPERATIONAL_WORDS = frozenset(
    (
        *("LOG", "LOGS", "LOGGING", "LOGLEVEL", "DEBUG", "VERBOSE", "VERBOSITY", "QUIET", "TRACE"),
        *("TRACING", "TRACEBACK", "TELEMETRY", "MONITORING", "WARNING", "WARNINGS", "PROGRESS"),
        *("TERM", "TERMINAL", "TTY", "COLOR", "COLORTERM", "DISPLAY"),
        *("CACHE", "HOME", "TMP", "TEMP", "MPLCONFIGDIR", "OFFLINE"),
        *("PROXY", "SSL", "TLS", "CA", "CERT", "SSLKEYLOGFILE", "NETRC", "KEY", "PORT"),
        *("TIMEOUT", "RETRY", "RETRIES", "REQUEST", "TCP"),
        *("THREADS", "CPU", "PARALLELISM", "WORKER", "WORKERS", "ALLOC", "VISIBLE", "RANK"),
        *("PID", "JOB", "RUN", "TASK", "SESSION"),
    )
)
# Shells, editors, container images, schedulers and monitoring tools set these for each session.
_OPERATIONAL_PREFIX = lazy_pattern(
    r"_|PYTHON|(XDG|CONDA|VIRTUAL|PYTEST|JUPYTER|JPY|VSCODE|PYCHARM|DATABRICKS_RUNTIME|SLURM|RAY"
    r"|DASK|(PY)?SPARK|LOKY|JOBLIB|OMP|KMP|OTEL|SENTRY|LANGSMITH|TQDM)_"
    r"|[A-Z\d]+(_BUILD)?_VERSION$"
)
# Libraries set these themselves, for options that `global_settings` covers or that change nothing.
_SET_BY_LIBRARY = lazy_pattern(r"POLARS_(FMT_\w+|TABLE_\w+|ALLOW_EXTENSION)")
# The first word of a library's variables, where that is not its name.
_OTHER_FIRST_WORDS = {
    "numpy": ("NPY",),
    "torch": ("PYTORCH",),
    "tensorflow": ("TF", "XLA"),
    "jax": ("XLA",),
    "matplotlib": ("MPL",),
    "cv2": ("OPENCV",),
    "pyarrow": ("ARROW",),
    "h5py": ("HDF5",),
    "pyproj": ("PROJ",),
    "rasterio": ("GDAL", "PROJ"),
    "pyogrio": ("GDAL", "OGR", "SHAPE"),
    "fiona": ("GDAL", "OGR", "SHAPE"),
}


def may_affect_result(name: str) -> bool:
    """Return whether a library's variable may change what the library returns."""
    if name.upper() in ("LANG", "LANGUAGE"):  # These belong to a session, but select translations.
        return True
    if _is_operational(name) or not environment.may_be_setting(name):
        return False
    would_be_secret = is_secret(name, "a value")  # Secrets have their own rules.
    return not would_be_secret and not _SET_BY_LIBRARY().fullmatch(name)


def _is_operational(name: str) -> bool:
    """Return whether a variable says only how a library runs, as with its logging or threads."""
    upper_name = name.upper()
    has_operational_word = not _OPERATIONAL_WORDS.isdisjoint(upper_name.split("_"))
    return has_operational_word or bool(_OPERATIONAL_PREFIX().match(upper_name))


def is_in_key(name: str, packages: Collection[str]) -> bool:
    """Return whether a variable is part of the keys of the calls that use these packages."""
    if environment.selects_service(name) or not may_affect_result(name):
        return False
    first_word = name.partition("_")[0]
    return "_" in name and first_word in _first_words_of(frozenset(packages))


@lru_cache(MAX_MODULES)
def _first_words_of(packages: frozenset[str]) -> frozenset[str]:
    """Return how the variables of some libraries begin, and those of the libraries they require."""
    libraries = set(filter(is_library, packages - {"tiercluster"}))
    distributions = {
        name for library in libraries for name in library_version(library).distributions.split()
    }

    words = set[str]()
    for name in {*libraries, *required_versions(distributions)}:
        words.add(name.partition("_")[0].upper())
        words.update(_OTHER_FIRST_WORDS.get(name, ()))
    return frozenset(words)


class KeyVariables:
    """Hashes the variables that are part of the keys of the calls that use certain libraries."""

    def __init__(self, libraries: Collection[str]) -> None:
        self._libraries = libraries
        # The whole environment at the last call of `read`, and what that call returned.
        self._last_read: tuple[dict[Any, Any] | None, dict[str, bytes]] = (None, {})

    def read(self) -> dict[str, bytes]:
        """Return the hash of each library variable that belongs in the key and is set, by name."""
        # Hot path: comparing the undecoded environment with a copy takes about a microsecond.
        current_environment = raw_environment()
        last_environment, digests = self._last_read
        if current_environment == last_environment:
            return digests

        copied_environment = dict(current_environment)
        digests = {}
        for raw_name, raw_value in copied_environment.items():
            name = os.fsdecode(raw_name)
            value = os.fsdecode(raw_value)
            if is_in_key(name, self._libraries) and not is_secret(name, value):
                digests[name] = environment.value_digest(value)

        self._last_read = (copied_environment, digests)
        return digests
