"""Describes the revision of a call, except for what takes parsing its source."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from types import ModuleType
from typing import Any, Final, NamedTuple

from tiercluster.memoize.catalog.catalog import Catalog, shorten_digests
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.memoize.catalog.revisions import Code, PassedCode, Revision, Uses
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import is_library, read_or_empty
from tiercluster.memoize.code.origins import file_of, globals_in, innermost, module_name
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.revision_keys import RevisionKeys
from tiercluster.memoize.keys.trust import Trust
from tiercluster.memoize.reach.imports import split_at_loaded_module
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.platforms.paths import os_path, slashed
from tiercluster.values.classes import module_of

NOTEBOOK: Final = "<notebook>"  # takes the place of a path


class Subject(NamedTuple):
    """The parts of a cached function that a review needs.

    Attributes:
        follows_moves: Whether it can use results that are stored under another name.
    """

    catalog: Catalog
    scheme: DefaultKeys
    keys: RevisionKeys
    trust: Trust
    follows_moves: bool


class Description(NamedTuple):
    """What a call tells about its revision. Unlike the call, this holds no arguments.

    Attributes:
        files: The files of the call's code; None if some code has no file.
        packages: The top-level packages that the call refers to, including Python's own.
    """

    code: Code
    all_code: list[Reach]
    files: list[str] | None
    packages: set[str]
    passed_code: tuple[PassedCode, ...]
    argument_modules: tuple[str, ...]
    user_modules: tuple[str, ...]
    fixed_inputs: Mapping[Symbol, bytes]

    def hash_whole_files(self) -> bytes | None:
        if self.files is None:
            return None
        return digest_of(sorted({digest_of(read_or_empty(path)) for path in self.files}))

    def to_revision(self, scheme: DefaultKeys) -> Revision:
        """Return the revision without its source, values and versions."""
        function = innermost(scheme.settings.function)
        file = file_of(getattr(function, "__globals__", {}))
        callees = [each for code in self.all_code for each in code.definitions.cached_functions]
        sources = filter(None, (callee._as_source() for callee in callees))
        draws = [draw for code in self.all_code for draw in code.random_use.draws]

        now = time.time()
        return Revision(
            code=self.code,
            versions=(),
            path=NOTEBOOK if file is None else path_in_checkout(file, scheme.settings.checkout),
            qualname=getattr(function, "__qualname__", ""),
            source=(),
            files_digest=self.hash_whole_files(),
            values=(),
            uses=Uses(
                libraries=tuple(sorted(filter(is_library, self.packages - {"tiercluster"}))),
                generators=tuple(sorted({draw.generator for draw in draws})),
                cached_functions=tuple(sorted({source.name for source in sources})),
                inputs=tuple(label for label, _ in shorten_digests(self.fixed_inputs)),
            ),
            passed_code=self.passed_code,
            argument_modules=self.argument_modules,
            user_modules=self.user_modules,
            first_used_at=now,
            used_at=now,
        )


def describe(call: Call, code: Code, scheme: DefaultKeys) -> Description:
    """Describe a call, whose key has this ``code``. This reads no files."""
    whole = call.shared_call or call
    item_code = call.item_key.passed_code if call.item_key else {}
    passed_code = [
        *(_name_passed(*each, is_in_item=False) for each in sorted(whole.passed_code.items())),
        *(_name_passed(*each, is_in_item=True) for each in sorted(item_code.items())),
    ]

    # Find the modules of all code and globals. A function knows its globals even if its module is a
    # script that has since been replaced.
    namespaces: list[Mapping[str, Any]] = []
    for reach in call.reachable_code:
        namespaces += [function.__globals__ for function in reach.definitions.functions]
        modules = [sys.modules.get(module_of(cls)) for cls in reach.definitions.classes]
        for symbol in (*reach.variables, *reach.indexed_variables):
            if symbol.kind is SymbolKind.GLOBAL:
                modules.append(split_at_loaded_module(symbol.name)[0])
        namespaces += filter(None, map(globals_in, modules))

    file_by_module = {module_name(namespace): file_of(namespace) for namespace in namespaces}
    files = [file for file in file_by_module.values() if file is not None]
    files += [path for reach in call.reachable_code for path in reach.imports.source_files]
    return Description(
        code=code,
        all_code=list(call.reachable_code),
        files=None if None in file_by_module.values() else files,
        packages=call.library_packages,
        passed_code=tuple(passed_code),
        argument_modules=tuple(sorted(call.modules)),
        user_modules=tuple(sorted(file_by_module)),
        fixed_inputs=scheme.external.fixed_inputs(whole),
    )


def path_in_checkout(file: str, checkout: str) -> str:
    """Return the name of a source file that is the same in all checkouts."""
    path = os_path.relpath(file, checkout) if checkout else file
    return escape_unprintable(slashed(path))


def _name_passed(symbol: Symbol, definition: Any, *, is_in_item: bool) -> PassedCode:
    if isinstance(definition, ModuleType):
        return PassedCode(str(symbol), module_name(globals_in(definition)), "", is_in_item)

    qualname = str(getattr(definition, "__qualname__", "<unknown>"))
    return PassedCode(str(symbol), str(module_of(definition)), qualname, is_in_item)
