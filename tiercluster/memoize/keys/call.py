"""One call of a cached function, with everything that its cache key is made of."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from copy import copy
from types import MappingProxyType
from typing import Any, NamedTuple

from tiercluster.common.clock import monotonic
from tiercluster.memoize.catalog.revisions import Code
from tiercluster.memoize.hashing.changes import Fill, Fingerprint
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.reach.findings import LibraryUse
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.symbols import Symbol, SymbolKind
from tiercluster.values.keys import Key

from .arguments import Argument

# Arguments that were hashed together, in that order, each with its fingerprint.
HashedArguments = Sequence[tuple[Argument, Fingerprint]]


class ItemKey(NamedTuple):
    """What the key of a batch's item is made of, if the item holds code, paths or tensors.

    Attributes:
        code_digest: The hash of the first class or function in the item, if there is one.
        inputs: The hashes of the item alone, and of what it holds.
        passed_code: The user's classes and functions in the item.
    """

    code_digest: bytes | None
    inputs: Mapping[Symbol, bytes]
    passed_code: Mapping[Symbol, Any]


class KeptKey(NamedTuple):
    """Says that a call has the key that it would have had with ``earlier`` code."""

    present: Code
    earlier: Code


class Call:
    """One call of a cached function, and what its key is made of.

    With a custom key, only ``args``, ``kwargs`` and ``key`` are set.

    Attributes:
        key: Empty until `DefaultKeys.complete` has read the files and URLs, if there are any.
        group_prefix: The start of the key, which depends only on the function's name and arguments.
        version: The part of the key that stands for the function's code and globals.
        variant: The key's last digit. It lets a call keep several results, computed from different
            files or environment variables (`calls/variants.py`).
        inputs: The hashes of the arguments and of the external inputs.
        arguments: The arguments that the key covers.
        passed_code: The user's classes and functions in those arguments.
        shared_call: For an item of a batch, the call without any items.
        item_key: For such an item, what it adds to the shared call's key, if anything.
        kept_key: Set on the copy of a call that looks for a result from before a kept change.
        hashed_arguments: The mutable arguments with their fingerprints, to compare after the run.
            In a batch, each item has a list of its own.
        paths: The file paths found in the arguments.
        has_tensors: Whether the arguments hold PyTorch tensors.
        item_classes: For the shared part of a batch, the classes of the items.
        libraries: What the arguments and the code use of libraries.
        setting_secrets: The credentials in the settings of those libraries, by name.
        has_client: Whether the arguments hold an API client. Set after the run.
        reachable_code: The code and variables in the key: first the function's, then the parts of
            variables that arguments select, then those of classes and functions in the arguments.
        files: The hash of each file in the key, by path.
        missing_paths: The paths in the key that do not exist.
        is_watched: Whether a run records the files and environment variables that it uses.
        is_plain_item: Whether the call is for one string or number in a batch of such items.
        reachable_code_after: The function's code and variables, if the run changed them.
        modules: The modules that define the objects in the arguments.
        lazily_loaded_attributes: What the run has loaded on first use into the arguments.
        run_times: If the function has run, the ``cost_s`` and ``busy_s`` for its record.
        check_s: The processor time spent on deriving the key and checking the recorded inputs.
        files_s: The part of ``check_s`` that was spent on files.
        checked_at: The monotonic time at which the key was ready, or the files were checked.
    """

    # The defaults are class attributes, so that creating a call costs a hit as little as possible.
    group_prefix = ""
    version = ""
    variant = 0
    inputs: Mapping[Symbol, bytes] = MappingProxyType({})

    arguments: Sequence[Argument] = ()
    passed_code: Mapping[Symbol, Any] = MappingProxyType({})
    shared_call: Call | None = None
    item_key: ItemKey | None = None
    kept_key: KeptKey | None = None
    hashed_arguments: Sequence[HashedArguments] = ()
    paths: Sequence[str] = ()
    has_tensors = False
    item_classes: Collection[type] = ()
    libraries: tuple[LibraryUse, ...] = ()
    setting_secrets: Mapping[str, str] = MappingProxyType({})
    has_client = False

    reachable_code: Sequence[Reach] = ()
    files: Mapping[str, bytes] = MappingProxyType({})
    missing_paths: Sequence[str] = ()
    is_watched = True
    is_plain_item = False

    reachable_code_after: Sequence[Reach] = ()
    modules: AbstractSet[str] = frozenset()
    lazily_loaded_attributes: Sequence[Fill] = ()
    run_times: tuple[float, float | None] | None = None

    check_s = 0.0
    files_s = 0.0
    checked_at = 0.0

    def __init__(self, args: Sequence[Any], kwargs: Mapping[str, Any], key: Key = "") -> None:
        self.args = args
        self.kwargs = kwargs
        self.key = key

    @property
    def own_reachable_code(self) -> list[Reach]:
        """The code and variables that the function refers to, without code passed in arguments."""
        return [code for code in self.reachable_code if not code.origin.is_argument]

    @property
    def keyed_paths(self) -> tuple[str, ...]:
        """The paths in the key, whether or not there is a file."""
        return (*self.files, *self.missing_paths)

    @property
    def secrets(self) -> dict[str, str]:
        """The credentials in the variables and arguments that the key leaves out, by name."""
        secrets = dict(self.setting_secrets)
        for hashed_arguments in self.hashed_arguments:
            for _, fingerprint in hashed_arguments:
                secrets.update(fingerprint.secrets)
        for code in self.reachable_code:
            secrets.update(code.secrets)
        return secrets

    @property
    def modules_to_import(self) -> set[str]:
        """The user's modules that the call may import, and that are not loaded yet.

        The set is empty if importing them before the function runs would be unsafe.
        """
        modules = {module for code in self.reachable_code for module in code.imports.modules}
        if modules and any(code.may_affect_imports for code in self.reachable_code):
            return set()
        return modules

    @property
    def computed_imports(self) -> list[HiddenInput]:
        """Each place where the code imports a module by a computed name."""
        return [place for code in self.reachable_code for place in code.unhashed.computed_imports]

    @property
    def library_modules(self) -> frozenset[str]:
        """The modules, other than the user's, that the arguments and the code refer to."""
        in_code = [code.labels.modules for code in self.reachable_code]
        return frozenset(self.modules).union(*in_code)

    @property
    def library_packages(self) -> set[str]:
        """The top-level packages of the `library_modules`."""
        return {module.partition(".")[0] for module in self.library_modules}

    @property
    def uses_tensors(self) -> bool:
        """Whether the arguments, or the variables that the code reads, hold PyTorch tensors."""
        for code in self.reachable_code:  # hot path: a generator would slow each hit down
            if code.has_tensors:
                return True
        return self.has_tensors

    @property
    def has_external_inputs(self) -> bool:
        """Whether the key depends on files, or on anything in ``depends_on``."""
        for code in self.reachable_code:  # hot path: a generator would slow each hit down
            if code.files.paths or code.dependencies:
                return True
        return bool(self.paths)

    def has_source_of(self, package: str) -> bool:
        """Return whether the key covers all files of a package, as it does for a large one."""
        symbol = Symbol(SymbolKind.PACKAGE_SOURCE, package)
        return any(symbol in code.digests_by_symbol for code in self.reachable_code)

    def add_file_time(self, seconds: float) -> None:
        self.check_s += seconds
        self.files_s += seconds
        self.checked_at = monotonic()

    def including(self, items: Sequence[Call]) -> Call:
        """Merge the calls for some items of a batch into one call that covers all their inputs.

        A batched call such as ``embed(texts, model)`` is split up for caching. ``self`` holds what
        all items share (``model``), and each of ``items`` holds one text.
        """
        # Plain items (strings and numbers) hold no code or paths, so one can stand for all of them.
        if items and items[-1].is_plain_item:
            items = items[-1:]

        calls = [self, *items]
        combined = copy(self)

        # An item's first argument is the item itself. Its others repeat the shared arguments.
        item_arguments = [argument for item in items for argument in item.arguments[:1]]
        combined.arguments = [*self.arguments, *item_arguments]
        combined.hashed_arguments = [hashes for call in calls for hashes in call.hashed_arguments]

        combined.reachable_code = _distinct_code_of(calls)
        combined.paths = [path for call in calls for path in call.paths]
        combined.missing_paths = [path for call in calls for path in call.missing_paths]
        combined.files = _earliest_file_hashes(calls)
        return combined


def _distinct_code_of(calls: Sequence[Call]) -> list[Reach]:
    """Return the analyses of the code that these calls use, in order and without duplicates."""
    all_code = [code for call in calls for code in call.reachable_code]
    return list(dict.fromkeys(all_code))


def _earliest_file_hashes(calls: Sequence[Call]) -> dict[str, bytes]:
    """Return the hash of each file, taken from the first of these calls that has hashed it."""
    return {path: digest for call in reversed(calls) for path, digest in call.files.items()}


def has_default_key(call: Call) -> bool:
    """Return whether a call's key was derived from its inputs, rather than given by ``key=``."""
    return bool(call.group_prefix)


def can_key_change(call: Call) -> bool:
    """Return whether a call's key depends on files, or on modules that a run may import."""
    return bool(call.has_external_inputs or call.modules_to_import)
