"""Reads the source of the code in a call's key, as this process has loaded it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from tiercluster.memoize.catalog.revisions import SourceFile, Value
from tiercluster.memoize.code.bytecode import analyze
from tiercluster.memoize.code.definitions import (
    WHOLE_FILE,
    Source,
    hash_definitions,
    top_level_name,
)
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import globals_in
from tiercluster.memoize.keys.key_settings import TAGS_LABEL, TTL_LABEL, KeySettings
from tiercluster.memoize.reach.imports import is_loaded
from tiercluster.memoize.reach.packages import sources_of
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import SymbolKind
from tiercluster.values.classes import module_defining

from .literals import Literals
from .revisions import NOTEBOOK
from .working_copy import WorkingCopy

MAX_FILES: Final = 2000  # whose source is recorded for one revision; with more, none is


class LoadedSource(NamedTuple):
    """The definitions behind a call's key, and the values in the key that those do not show.

    Attributes:
        tables: See `Literals`, likewise for ``set_under_main``.
    """

    source: Source
    values: tuple[Value, ...]
    tables: Mapping[str, bool]
    set_under_main: Sequence[str]
    working_copy: WorkingCopy

    def with_whole_files(self, files: Iterable[str]) -> LoadedSource:
        """Add files whose code is in a result's trace, such as the modules of worker processes."""
        source = dict(self.source)
        for path, text in map(self.working_copy.read_file, files):
            source[path] = {**source.get(path, {}), **text.select([WHOLE_FILE])}
        return self._replace(source=source)

    def hash_files(self) -> tuple[SourceFile, ...]:
        return tuple(
            SourceFile(path, tuple(sorted(definitions)), hash_definitions(definitions))
            for path, definitions in sorted(self.source.items())
        )


def read_source(all_code: Sequence[Reach], settings: KeySettings) -> LoadedSource | None:
    """Return the source of a call's reachable code.

    The result is None if there is no source, or if it is no longer what the key has hashed. A diff
    would then show code that has not computed the results.
    """
    if not all(map(_is_still_loaded, all_code)):
        return None
    working_copy = WorkingCopy(settings.checkout)
    names_by_path = defaultdict[str, set[str]](set)
    values: dict[str, Value] = {}
    positions_by_name = defaultdict[str, set[int]](set)

    # Functions and classes. Code that a library has generated from a string is like a value.
    for code in all_code:
        for function in code.definitions.functions:
            path, text = working_copy.text_of(function.__globals__)
            compiled = function.__code__
            if path != NOTEBOOK and compiled.co_filename.startswith("<"):
                name = compiled.co_qualname
                values[name] = Value(name, name, analyze(compiled).digest)
                continue

            namesakes = text.locate(compiled)
            if namesakes is None:
                return None
            names_by_path[path].add(top_level_name(compiled.co_qualname))
            if namesakes.total > 1:
                positions_by_name[compiled.co_qualname].add(namesakes.position)
        for cls in code.definitions.classes:
            path, _ = working_copy.text_of(globals_in(module_defining(cls)))
            names_by_path[path].add(top_level_name(cls.__qualname__))

    # After ``if FAST: def f ... else: def f ...``, a diff has both, and cannot tell which was used.
    for name, positions in positions_by_name.items():
        label = f"the choice among the definitions of {name}"
        values[label] = Value(label, label, digest_of(sorted(positions)))

    # A key covers the whole file of a module that is not loaded yet, or is in a large package.
    for code in all_code:
        whole_files = list(code.imports.source_files)
        for symbol in code.digests_by_symbol:
            if symbol.kind is SymbolKind.PACKAGE_SOURCE:
                whole_files += sources_of(symbol.name).paths
        if len(whole_files) > MAX_FILES:
            return None
        for path, _ in map(working_copy.read_file, whole_files):
            names_by_path[path].add(WHOLE_FILE)

    # Variables. This adds the definitions that their values are made of.
    literals = Literals(working_copy, names_by_path)
    for code in all_code:
        for value in literals.find_other_values(code):
            known = values.setdefault(value.label, value)
            if known != value:  # The code of an argument has read other parts of the variable.
                combined = digest_of([known.digest, value.digest])
                values[value.label] = Value(value.label, value.name, combined)

    # The options say that results differ, so they are never a part of a harmless change.
    for label, digest in settings.option_digests.items():
        if label not in (TAGS_LABEL, TTL_LABEL):
            values[label] = Value(label, f"the {label}", digest)

    source = {
        path: working_copy.select(path, sorted(names)) or {}
        for path, names in names_by_path.items()
    }
    return LoadedSource(
        source, tuple(values.values()), literals.tables, literals.set_under_main, working_copy
    )


def _is_still_loaded(code: Reach) -> bool:
    """Return whether the program still has the code and the variables that a key has hashed."""
    if code.is_current():
        return True

    # A later call may merely have imported a module that this one did not need.
    checks = map(code.guards.subset, code.guard_ranges.values())
    return any(map(is_loaded, code.imports.modules)) and all(each.all_pass() for each in checks)
