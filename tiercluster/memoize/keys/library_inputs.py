"""Hashes the settings of libraries, and the user's monkey patches of their classes.

A *patch* is a member that the user has added to a library's class. A *checklist* has the settings
and patches that can affect a call, and its guards are quick checks that it is still current.

No name in a function's code leads to such an input, because a library holds it. An example of a
patch is a pandas accessor. The docstrings that a library may read are hashed here too. Most calls
have none of these, and then nothing is added to their keys.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Final

from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.libraries import is_library
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.inputs.library_variables import KeyVariables
from tiercluster.memoize.reach import global_settings
from tiercluster.memoize.reach.docstrings import (
    annotations_digest_of,
    docstring_of,
    may_read_docstrings,
)
from tiercluster.memoize.reach.extension_modules import hash_extension_modules
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.guards import Guards
from tiercluster.memoize.reach.library_choices import Secret, Settings
from tiercluster.memoize.reach.monkey_patches import (
    MonkeyPatch,
    guard_against_new_patches,
    monkey_patches_in,
)
from tiercluster.memoize.reach.reach import Reach, fingerprint
from tiercluster.memoize.reach.text_conversions import may_format_table
from tiercluster.memoize.reach.tracking import Tracking
from tiercluster.memoize.symbols import Symbol, SymbolKind

from . import on_demand_modules
from .call import Call
from .code_hashes import CodeHasher
from .errors import NoKey, listed
from .key_settings import KeySettings

MAX_CHECKLISTS: Final = 64  # combinations of libraries that one function remembers

# Many libraries return objects of these, whose accessors a function can use without importing them.
_ACCESSOR_LIBRARIES = ("pandas", "polars", "xarray")
_PATCH_CODE = Symbol(SymbolKind.OTHER, "the members that were added to libraries' classes")
_DOCSTRINGS = Symbol(SymbolKind.OTHER, "docstrings or annotations that a library may read")
_NAMED_IN_ANNOTATIONS = Symbol(SymbolKind.OTHER, "what the annotations of a function name")
DOCUMENTATION: Final = frozenset((_DOCSTRINGS, _NAMED_IN_ANNOTATIONS))


class _Checklist:
    """What has to be hashed for the calls that use certain libraries.

    Attributes:
        patch_code: The name and content of each patch.
        guards: Quick checks that notice most new patches, and any change of the known ones.
    """

    def __init__(self, uses: Sequence[LibraryUse], tracking: Tracking) -> None:
        """Work out which settings and monkey patches of libraries can affect a cached function.

        ``uses`` lists the modules, classes and attribute names that its code takes from libraries.
        """
        modules = {module for use in uses for module in use.modules}
        self._names = {name for use in uses for name in use.names}
        self._tracking = tracking

        packages = {module.partition(".")[0] for module in modules} - {"tiercluster", "builtins"}
        third_party = {package for package in packages if is_library(package)}

        # What to hash besides patches: settings, environment variables, compiled code, docstrings.
        groups = global_settings.groups_for(third_party, self._names)
        self.display_groups = list(filter(global_settings.is_for_display, groups))
        self.setting_groups = [group for group in groups if group not in self.display_groups]
        self.has_text_method = global_settings.has_text_method(self._names)
        self.variables = KeyVariables(third_party) if third_party else None
        self.extension_digests = {
            symbol: digest
            for symbol, digest in hash_extension_modules(modules).items()
            if not tracking.is_untracked(symbol.name, f"package:{symbol.name}")
        }
        self.has_docstring_reader = any(map(may_read_docstrings, packages))

        # Where to look for patches.
        standard_library = packages & sys.stdlib_module_names
        self._packages = third_party | standard_library

        # Code that never imports pandas can still get a DataFrame from another library or from a
        # pickle, and call a patched method of it.
        self._indirect_packages: tuple[str, ...] = ()
        if third_party or "pickle" in packages:
            self._indirect_packages = _ACCESSOR_LIBRARIES

        # The guards are quick checks for each call. These fail when a library is imported, or a
        # likely class gets a member.
        self.guards = Guards()
        for package in {*third_party, *self._indirect_packages}:
            self.guards.expect(partial(sys.modules.get, package), sys.modules.get(package))
        classes = [cls for use in uses for cls in use.classes]
        guard_against_new_patches(modules | self._packages, classes, self._names, self.guards)

        # These fail when a patch is replaced.
        self.patches = self.find_patches()
        for patch in self.patches:
            read_member = partial(vars(patch.owner).get, patch.name)
            self.guards.expect(read_member, read_member())
        self.has_guards = not self.guards.is_empty

        self.patch_code = [(patch.label, patch.content) for patch in self.patches]

    def find_patches(self) -> list[MonkeyPatch]:
        """Search all classes of the libraries, which is too slow for each hit."""
        found = [each for package in self._packages for each in monkey_patches_in(package)]
        for package in self._indirect_packages:
            if package not in self._packages and package in sys.modules:
                found += [each for each in monkey_patches_in(package) if each.name in self._names]

        distinct = {(id(each.owner), each.name): each for each in found}
        is_untracked = self._tracking.is_variable_untracked
        tracked = [each for each in distinct.values() if not is_untracked(each.label)]
        return sorted(tracked, key=lambda each: (each.label, str(each.owner.__module__)))


class LibraryInputs:
    """Hashes what the libraries hold for the calls of one cached function."""

    def __init__(self, settings: KeySettings, code: CodeHasher) -> None:
        self._settings = settings
        self._code = code
        self._checklists: Recent[tuple[LibraryUse, ...], _Checklist] = Recent(MAX_CHECKLISTS)

    def hash_inputs(self, call: Call) -> dict[Symbol, bytes]:
        """Return the hashes of the library settings, patches and docstrings that may affect a call.

        A patch is the user's code, so it is also appended to ``call.reachable_code``. It is then
        checked for changes like the rest of the call's code.

        Raises:
            NoKey: A setting, or a variable of a patch, cannot be hashed.
        """
        # Find the checklist of what has to be hashed for the libraries that the call's code uses.
        for code in call.reachable_code:  # hot path: a generator would slow each hit down
            call.libraries += (code.library_use,)
        checklist = self._checklist_for(call)

        digests: dict[Symbol, bytes] = {}
        # Hash the user's monkey patches. They may use more libraries, which extends the checklist.
        if checklist.patch_code:
            digests, checklist = self._hash_patches(call, checklist)

        # Docstrings and annotations matter only if a library may read them, say for an LLM prompt.
        if checklist.has_docstring_reader:
            added_code = self._code.analyze_annotations(call.reachable_code)
            if added_code:
                call.reachable_code = [*call.reachable_code, *added_code]
                digests[_NAMED_IN_ANNOTATIONS] = digest_of([code.digest for code in added_code])

            docstrings = _docstrings_in(call.reachable_code)
            if docstrings:
                digests[_DOCSTRINGS] = digest_of(docstrings)

        if checklist.extension_digests:  # of compiled extension modules
            digests |= checklist.extension_digests

        if checklist.variables is not None:  # the environment variables that the libraries read
            for name, digest in checklist.variables.read().items():
                if not self._settings.tracking.is_untracked(name, f"env:{name}"):
                    digests[Symbol(SymbolKind.OTHER, f"environment variable {name}")] = digest

        # Hash the libraries' settings that differ from their defaults. If one of the user's own
        # packages is too large to analyze, its globals are treated as settings too.
        changed_settings = _read_library_settings(call, checklist)
        for code in call.reachable_code:
            if code.origin.large_packages:
                changed_settings |= on_demand_modules.read_changed(code.origin.large_packages)
        if changed_settings:
            digests |= self._hash_settings(changed_settings)
            call.setting_secrets = {
                name: secret.value
                for name, secret in changed_settings.items()
                if type(secret) is Secret
            }
        return digests

    def _hash_patches(
        self, call: Call, checklist: _Checklist
    ) -> tuple[dict[Symbol, bytes], _Checklist]:
        """Hash the user's monkey patches, and add their code and their libraries to the call.

        A patch may use further libraries, which may have patches too. So we repeat the search until
        no more patches turn up.

        Returns:
            The hashes, and a new checklist that also covers the libraries that the patches use.
        """
        while True:
            # Each round hashes all the patches so far, and so replaces the previous hashes.
            patches = checklist.patch_code
            call.reachable_code, digests = self._code.hash_definitions(
                {_PATCH_CODE: patches}, call.reachable_code, batch_cache={}
            )

            # The analysis of the patches was appended last. Extend the checklist by its libraries.
            code_of_patches = call.reachable_code[-1]
            call.libraries += (code_of_patches.library_use,)
            checklist = self._checklist_for(call)

            has_found_more = len(checklist.patch_code) > len(patches)
            if not has_found_more:
                return digests, checklist

    def _checklist_for(self, call: Call) -> _Checklist:
        checklist = self._checklists.get(call.libraries)
        if checklist is None or (checklist.has_guards and not checklist.guards.all_pass()):
            checklist = _Checklist(call.libraries, self._settings.tracking)
            self._checklists.put(call.libraries, checklist)
        return checklist

    def _hash_settings(self, values: Settings) -> dict[Symbol, bytes]:
        """Hash each setting that is not untracked. Raise `NoKey` if one cannot be hashed."""
        digests = {}
        for name, value in values.items():
            if type(value) is Secret or self._settings.tracking.is_untracked(name, f"env:{name}"):
                continue

            symbol = Symbol(SymbolKind.SETTING, name)
            is_plain = type(value) in PRIMITIVES  # it may also be a function, such as a formatter
            try:
                digests[symbol] = digest_of(value if is_plain else fingerprint(value))
            except TypeError as error:
                brief = f"the {symbol} cannot be hashed"
                advice = f"If the result does not depend on it, pass untracked=[{symbol.name!r}]"
                raise NoKey(self._settings.name, brief, f" ({error}). {advice}") from error
        return digests

    def check_unchanged(self, call: Call) -> None:
        """Verify after a run that its key has the library settings and patches that were used.

        Raises:
            SerializationError: A setting has changed during the run, or a patch is not in the key.
        """
        checklist = self._checklist_for(call)

        # Read the settings again. A function may draw a plot, so a change of matplotlib's current
        # figure does not count.
        before = {
            symbol: digest
            for symbol, digest in call.inputs.items()
            if symbol.kind is SymbolKind.SETTING and symbol.name != global_settings.CURRENT_FIGURE
        }
        settings = _read_library_settings(call, checklist)
        for code in call.reachable_code:
            settings |= on_demand_modules.read_changed(code.origin.large_packages)
        settings.pop(global_settings.CURRENT_FIGURE, None)

        differences = before.items() ^ self._hash_settings(settings).items()
        if differences:
            changed = sorted({symbol.name for symbol, _digest in differences})
            raise SerializationError(
                f"the setting {listed(changed)} changed while the function was running, and a "
                "cache hit would skip that change. Make it in the caller, or undo it before the "
                f"function returns. If no other code depends on it, pass untracked={changed}"
            )

        # Search all classes for monkey patches that the quick checks at each call have missed.
        patches = checklist.find_patches()
        overlooked = [patch.label for patch in patches if not _is_in_key(patch, call)]
        if overlooked:
            self._checklists = Recent(MAX_CHECKLISTS)  # so that the next call searches again
            raise SerializationError(
                f"{listed(overlooked)} was added or replaced since the function's previous call; "
                "the next call will be cached"
            )


def _read_library_settings(call: Call, checklist: _Checklist) -> dict[str, Any]:
    """Return the settings of libraries that differ from their defaults, and may affect a call."""
    settings = global_settings.read_changed(checklist.setting_groups)
    if checklist.display_groups:
        display_options = global_settings.read_changed(checklist.display_groups)
        if display_options and (checklist.has_text_method or _may_format_table(call)):
            settings |= display_options
    return settings


def _may_format_table(call: Call) -> bool:
    """Return whether any function of a call may turn a table or an array into text."""
    if any(code.origin.large_packages for code in call.reachable_code):
        return True  # We have not seen all of the functions.

    # We know the cached function's parameters, unless a decorator or a recursion passes others.
    root = call.reachable_code[0].origin.root
    is_recursive = any(getattr(root, "__name__", "") in use.names for use in call.libraries)
    arguments = {each.name: each.value for each in reversed(call.arguments) if each.is_matched}
    if is_recursive or hasattr(root, "__wrapped__"):
        arguments = {}

    return any(
        may_format_table(function, arguments if function is root else {})
        for code in call.reachable_code
        for function in code.definitions.functions
    )


def _is_in_key(patch: MonkeyPatch, call: Call) -> bool:
    """Return whether a call's key covers a patch, which its own code may have made."""
    # `hash_inputs` adds the patches to a key as one list of labels and contents.
    for code in call.reachable_code:
        root = code.origin.root
        if type(root) is list and any(label == patch.label for label, _ in root):
            return True

    definitions = [code.definitions for code in call.reachable_code]
    covered = [each for found in definitions for each in (*found.functions, *found.classes)]
    return all(_is_within(definition, covered) for definition in patch.definitions)


def _is_within(definition: Any, covered: Collection[Any]) -> bool:
    name = getattr(definition, "__qualname__", "")
    return any(
        definition is each or name.startswith(f"{each.__qualname__}.<locals>.") for each in covered
    )


def _docstrings_in(reaches: Sequence[Reach]) -> list[tuple[str, str]]:
    docstrings = set()
    for code in reaches:
        for definition in code.exposed_definitions:
            for text in docstring_of(definition), annotations_digest_of(definition):
                if text is not None:
                    docstrings.add((definition.__name__, text))
    return sorted(docstrings)
