"""Hashes the user's own compiled modules, which have neither bytecode nor an installed version."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import MAX_MODULES, globals_in, is_installed
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import slashed
from tiercluster.platforms.portable import system


def hash_extension_modules(dotted_names: Iterable[str]) -> dict[Symbol, bytes]:
    """Hash each compiled module of the user's that is, or defines, one of the names."""
    digests = {}
    for name in dotted_names:
        while name and name not in sys.modules:
            name = name.rpartition(".")[0]
        path = globals_in(sys.modules.get(name)).get("__file__")
        if type(path) is str and path.endswith((".so", ".pyd")) and not is_installed(slashed(path)):
            digests[Symbol(SymbolKind.MODULE, name)] = _hash_loaded_file(path)
    return digests


@lru_cache(MAX_MODULES)  # Python never loads such a file again, even if it is rebuilt
def _hash_loaded_file(path: str) -> bytes:
    """Hash a module's file. If that may not be what was loaded, return a hash for this process."""
    try:
        content = Path(path).read_bytes()
        is_as_loaded = system.stat(path).st_mtime_ns < IMPORTED_AT_NS
    except OSError:
        return os.urandom(16)
    return digest_of(content) if is_as_loaded else os.urandom(16)
