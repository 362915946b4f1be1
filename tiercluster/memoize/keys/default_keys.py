"""The default key of a call, which covers everything that its result is seen to depend on.

    shop.price:{arguments}:version:inputs
    '-prefix--'
    '------group---------'

``arguments`` hashes the arguments, with code and files only by name. ``version`` stands for the
function's `reach` (`versions`), and ``inputs`` hashes everything. So the results that differ only
in code, globals and files form a *group*, which the braces put into one slot: one request can
delete it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from importlib import import_module
from inspect import Parameter
from itertools import chain
from operator import attrgetter
from pathlib import PurePath
from types import FunctionType, MappingProxyType
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from tiercluster.common.clock import cpu_time, monotonic
from tiercluster.common.recent import Recent
from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.versions import version_of
from tiercluster.memoize.caveats import UNNOTICED, Caveat, Caveats
from tiercluster.memoize.code.bytecode import analyze, digest_of
from tiercluster.memoize.code.origins import (
    checkout_of,
    directories_of,
    globals_in,
    innermost,
    is_user_code,
    module_name,
    portable_path,
)
from tiercluster.memoize.hashing.changes import (
    USE_CONSTANT,
    Fill,
    Fingerprint,
    advice_for_change,
    is_mutated,
    lazy_loads_in,
    remember_fills,
)
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.hashing.constants import release_unused
from tiercluster.memoize.hashing.fingerprints import LRU_CACHE_WRAPPER, Description, HashBy, Scope
from tiercluster.memoize.hashing.labels import Labels
from tiercluster.memoize.hashing.models import torch_mode
from tiercluster.memoize.hashing.references import DataPath
from tiercluster.memoize.inputs import environment, files
from tiercluster.memoize.inputs.depends_on import Dependency, DependsOn
from tiercluster.memoize.inputs.named_files import CallStrings
from tiercluster.memoize.inputs.traces import InputChecker, InputId, Kind
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.memoize.inputs.watching import Watch, is_watched
from tiercluster.memoize.reach.choices import Choices, Chosen
from tiercluster.memoize.reach.imports import import_ahead, module_and_path
from tiercluster.memoize.reach.packages import MAX_TOTAL_WORK
from tiercluster.memoize.reach.reach import (
    INTROSPECTED,
    SOURCE,
    UNSEEN_FIELDS,
    Reach,
    Tracking,
    UnknownVariable,
    log_parameters,
    reach_of,
    store_caveat,
)
from tiercluster.memoize.reach.uses import static_attribute
from tiercluster.memoize.reach.variables import MISSING, Reading, closure_of
from tiercluster.platforms.paths import os_path
from tiercluster.values.classes import current_scope, module_of
from tiercluster.values.keys import Key
from tiercluster.values.result_keys import with_variant

from .arguments import Argument, ClassOf, Parameters, checked_names, seed_parameters

MAX_REACHES: Final = 64  # reaches of classes and functions in arguments that one function caches
MAX_NAMED: Final = 3  # files or variables in one message
VERSION_LABEL: Final = "option version"  # stands for ``version=`` in explanations
CODE: Final = "its code"  # the answers of `DefaultKeys.slowest_input` that are not values
FILES: Final = "its files"

_TORCH_MODE = "no_grad or autocast of PyTorch"
_SHARED_INPUTS = ("environment ", "URL ")  # labels of inputs that any helper may have read
_CHANGES = "has changed its argument {}, which a hit would not do, so its result is not stored"
_UNSEEDED = "seeds a random generator with {}, which is None, so all hits return the same draw"
_NO_FILE = "depends on the file {}, which does not exist"
_RETURN_IT = "Change a copy and return that"
_INNER_ARGUMENTS = Caveat(
    "calls a cached function whose depends_on= takes arguments, and will not notice what that does",
    remedy="Give it a depends_on= of its own",
)
# For each `functools.cache` and `Load`, the hashes of the inputs since it was last seen empty.
_memo_inputs: WeakKeyDictionary[Any, Recent[object, bytes]] = WeakKeyDictionary()


class ImportedLate(SerializationError):
    """The function has imported code during its run that its key does not cover.

    Attributes:
        changed: The labels of the code and variables whose hashes now differ.
    """

    def __init__(self, modules: Iterable[str], changed: Iterable[str]) -> None:
        super().__init__(
            f"it imported {listed(sorted(modules))} while it was running, so that code was not in "
            "its key; move the import to the top of the module or of the cached function"
        )
        self.changed = frozenset(changed)


class NoKey(SerializationError):
    """No key can be derived for a call.

    Attributes:
        brief: The reason without any argument values, which is safe to store.
        why: The reason in full.
    """

    def __init__(self, function: str, brief: str, detail: str = "") -> None:
        super().__init__(f"{function} cannot be cached: {brief}{detail}")
        self.brief = brief
        self.why = brief + detail


class ChangedArgument(SerializationError):
    """The cached function has mutated an argument. The user has already been warned."""


# Arguments that one `Description` has gone through, in that order, with what it has found.
_Hashed = Sequence[tuple[Argument, Fingerprint]]


class Call:
    """One call of a cached function, and what its key is made of.

    With a custom key, only ``args``, ``kwargs`` and ``key`` are set.

    Attributes:
        key: Empty until `DefaultKeys.complete` has read the files and URLs, if there are any.
        group: The start of the key, which depends only on the function's name and arguments.
        version: The part of the key that stands for the function's code and globals.
        arguments: The arguments that the key covers.
        reaches: The reachable code and variables: first the function's, then the parts of variables
            that arguments select, then those of classes and functions in the arguments.
        reaches_after: The function's reachable code and variables after the run, if those changed.
        inputs: The fingerprints of the arguments and of external inputs, by label.
        hashed: The mutable arguments with their fingerprints, to be compared after the run. In a
            batch, each item has a list of its own.
        paths: The file paths found in the arguments.
        modules: The modules that define the objects in the arguments. Set after the run.
        loads: What was loaded on first use into the arguments. Set after the run.
        has_tensors: Whether the arguments hold PyTorch tensors.
        is_watched: Whether a run records the files and environment variables that it uses.
        files: The hash of each file in the key, by path.
        absent: The paths in the key that do not exist.
        variant: The key's last digit. It lets a call keep several results, computed from different
            files or environment variables (`calls/variants.py`).
        has_unusable: Whether the call has missed although it has stored variants.
        check_s: The processor time spent on deriving the key and checking the recorded inputs.
        files_s: The part of ``check_s`` that was spent on files.
        checked_at: The monotonic time at which the key was ready, or the files were checked.
        run_times: If the function has run, the ``cost_s`` and ``busy_s`` for its record.
    """

    group = version = ""
    has_tensors = False
    is_watched = True
    variant = 0
    has_unusable = False
    check_s = 0.0
    files_s = 0.0
    checked_at = 0.0
    run_times: tuple[float, float | None] | None = None
    arguments: Sequence[Argument] = ()
    hashed: Sequence[_Hashed] = ()
    reaches: Sequence[Reach] = ()
    reaches_after: Sequence[Reach] = ()
    paths: Sequence[str] = ()
    absent: Sequence[str] = ()
    loads: Sequence[Fill] = ()
    modules: frozenset[str] = frozenset()
    inputs: Mapping[str, bytes] = MappingProxyType({})
    files: Mapping[str, bytes] = MappingProxyType({})

    def __init__(self, args: Sequence[Any], kwargs: Mapping[str, Any], key: Key = "") -> None:
        self.args = args
        self.kwargs = kwargs
        self.key = key

    @property
    def own_reaches(self) -> list[Reach]:
        """The code and variables that the function refers to, without code passed in arguments."""
        return [reach for reach in self.reaches if not reach.origin.is_argument]

    @property
    def keyed_paths(self) -> tuple[str, ...]:
        """The paths in the key, whether or not there is a file."""
        return (*self.files, *self.absent)

    @property
    def secrets(self) -> dict[str, str]:
        """The credentials in the variables and arguments that the key leaves out, by name."""
        held = [found.secrets for hashed in self.hashed for _, found in hashed]
        held += [reach.secrets for reach in self.reaches]
        return {name: value for secrets in held for name, value in secrets.items()}

    def has_source_of(self, package: str) -> bool:
        """Return whether the key covers all files of a package, because it is large."""
        return any(SOURCE.format(package) in reach.symbols for reach in self.reaches)

    def add_file_time(self, seconds: float) -> None:
        self.check_s += seconds
        self.files_s += seconds
        self.checked_at = monotonic()

    def including(self, items: Sequence[Call]) -> Call:
        """Return a copy that also has the arguments, code and files of these items of a batch."""
        whole = copy(self)
        calls = [self, *items]
        whole.arguments = [*self.arguments, *(item for c in items for item in c.arguments[:1])]
        whole.reaches = list(dict.fromkeys(reach for call in calls for reach in call.reaches))
        whole.hashed = [hashed for call in calls for hashed in call.hashed]
        whole.paths = [path for call in calls for path in call.paths]
        whole.absent = [path for call in calls for path in call.absent]
        whole.files = dict(file for call in reversed(calls) for file in call.files.items())
        return whole

    @property
    def awaited_modules(self) -> set[str]:
        """The user's modules that the call may import, and that are not loaded yet.

        The set is empty if importing them before the function runs would be unsafe.
        """
        names = set[str]().union(*map(attrgetter("unimported"), self.reaches))
        return set() if names and any(reach.prepares_imports for reach in self.reaches) else names

    @property
    def computed_imports(self) -> list[Caveat]:
        """A warning for each place where the code imports by a computed name."""
        return [*chain.from_iterable(map(attrgetter("computed_imports"), self.reaches))]

    @property
    def reaches_tensors(self) -> bool:
        return bool(self.has_tensors or [reach for reach in self.reaches if reach.has_tensors])

    @property
    def looks_outside(self) -> bool:
        """Whether the key depends on files, or on anything in ``depends_on``."""
        return bool(self.paths) or any(reach.paths or reach.outsides for reach in self.reaches)


def tracking_of(
    function: Callable[..., Any],
    ignore: Sequence[str],
    hash_by: HashBy | None,
    depends_on: Sequence[Dependency],
    untracked: Sequence[str],
) -> Tracking:
    """Check the options of `Client.cached` that select inputs, and return them as a `Tracking`.

    Raises:
        TypeError: An option has the wrong type.
        ValueError: A dependency is invalid.
    """
    ignore = checked_names("ignore", ignore)
    untracked = checked_names("untracked", untracked)
    hash_by = {} if hash_by is None else hash_by
    if not isinstance(hash_by, Mapping) or not all(
        isinstance(kind, type) and callable(how) for kind, how in hash_by.items()
    ):
        raise TypeError(f"hash_by must map classes to functions, not {hash_by!r}")
    outside = DependsOn(depends_on, Parameters(function, ()).names) if depends_on else None
    return Tracking(frozenset(untracked), dict(hash_by), frozenset(ignore), outside)


def listed(names: Sequence[str]) -> str:
    """Join the first few names for a message, and count the rest."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more


class DefaultKeys:
    """Derives one function's cache keys from its arguments, code, variables and files.

    Attributes:
        function: The user's function.
        options: The fingerprints of the decorator's options that are part of the version.
        input_checker: Checks whether the inputs recorded with a result are unchanged here.
        has_variants: Always True: a call may have several results (`calls/variants.py`).
        has_outdated: Whether a read has found a result whose inputs had changed. Misses then also
            try the other results that are stored for the same call.
        calls: The calls in progress, among which `Trust` finds the one that a read is for.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        name: str,
        prefix: str,
        tracking: Tracking,
        options: Mapping[str, bytes],
        caveats: Caveats,
        checkout: str = "",
        watch: bool = True,
    ) -> None:
        self.function = function
        self._name = name
        self._prefix = prefix
        self._tracking = tracking._replace(function=name)
        self.scope = Scope(name, tracking.untracked)
        self.options = options
        self._watches = watch
        self._parameters = Parameters(function, tracking.ignored)
        self._checkout = checkout or checkout_of(function)
        inner = innermost(function)
        self._logs = log_parameters(inner)
        self._seeds = seed_parameters(inner) - tracking.untracked
        self.input_checker = InputChecker(self._checkout, tracking.untracked, dict)
        self.has_variants = True
        self.has_outdated = False
        self.calls: set[ref[Call]] = set()  # a `WeakSet` would slow each hit down
        self._caveats = caveats
        self._current: tuple[Reach, str] | None = None
        self._choices: Choices | None = None
        self._reaches: Recent[object, Reach] = Recent(MAX_REACHES)

    def current(self) -> tuple[Reach, str]:
        """Return the function's up-to-date reach, and the code version that follows from it.

        A reach is the user's code and variables that a function refers to, directly or indirectly.
        The version is a hash of those and of the decorator's options.
        """
        current = self._current
        if current is None or not current[0].is_current():
            self._caveats.add(*import_ahead(self.function, self._tracking.leaves_out))
            reach = self._walk(self.function, self._tracking)
            self._parameters = Parameters(self.function, self._tracking.ignored)
            self._choices = None
            self._current = current = reach, version_of(digest_of([reach.digest, self.options]))
        return current

    def unanswered(self, caveats: Iterable[Caveat]) -> list[Caveat]:
        """Return the caveats without those that advise an option which the function has."""
        has_option = {
            UNNOTICED: self._tracking.outside is not None,
            UNSEEN_FIELDS: self.options.get(VERSION_LABEL) != digest_of(None),
        }
        return [caveat for caveat in caveats if not has_option.get(caveat.what)]

    def version(self) -> str:
        return self.current()[1]

    def symbols(self, call: Call) -> dict[str, bytes]:
        """Return the hash of each function, global and option in a call's code version, by name."""
        return {**self.options, **call.reaches[0].symbols}

    def input_checker_for(self, call: Call) -> InputChecker:
        """Return the object that checks whether the recorded inputs of this call have changed.

        Unlike `input_checker`, it knows which environment variables the call's code names.
        """
        settings = partial(self._settings, call)
        return InputChecker(self._checkout, self._tracking.untracked, settings, self.hash_global)

    def hash_global(self, qualified: str) -> bytes:
        """Return the hash of a global or a class attribute, given its dotted name."""
        if (value := static_attribute(*module_and_path(qualified))) is MISSING:
            return files.ABSENT
        if type(value) is FunctionType:  # its source does not show the values that it holds
            value = value, value.__defaults__, value.__kwdefaults__, closure_of(value)
        reading = Reading(Labels(), self._tracking.hash_by, self._checkout, is_strict=False)
        return reading.fingerprint(value).digest

    def reach_of_extra_code(self, cache_key: Hashable, build_root: Callable[[], Any]) -> Reach:
        """Find the code and variables behind something that is not in the key, such as a plugin.

        Args:
            cache_key: Identifies the code, so that the result can be reused while it is current.
            build_root: Returns the functions at which the search starts.
        """
        reach = self._reaches.get(cache_key)
        if reach is None or not reach.is_current():
            reach = reach_of(build_root(), self._tracking, self._checkout)
            self._reaches.put(cache_key, reach)
        return reach

    def _settings(self, call: Call) -> dict[str, str]:
        strings = set[str]().union(*(reach.strings for reach in call.own_reaches))
        found = environment.named_settings(call.reaches[0].words, strings)
        leaves_out = self._tracking.leaves_out
        return {name: found[name] for name in found if not leaves_out(name, f"env:{name}")}

    def paths_left_out(self, call: Call) -> tuple[str, ...]:
        """Return the path arguments that ``ignore`` or ``hash_by`` covers, with final slashes.

        The files at and below these paths are not inputs.
        """
        if not (self._tracking.ignored or self._tracking.hash_by):
            return ()
        hashed = tuple(self._tracking.hash_by)
        return tuple(
            f"{os_path.abspath(value)}/"
            for name, value in self._parameters.by_name(call.args, call.kwargs).items()
            if issubclass(type(value), str | PurePath) and str(value) not in ("", ".")
            if name in self._tracking.ignored or issubclass(type(value), hashed)
        )

    def names_of(self, call: Call, others: Sequence[Any]) -> CallStrings:
        """Collect the strings and paths in a call's code and arguments that may name files.

        Args:
            call: The call.
            others: Further values to search, such as the items of a batch.
        """
        code = getattr(innermost(self.function), "__code__", None)
        packages = set[str]().union(*map(attrgetter("directories"), call.reaches))
        written = set[str]().union(*map(attrgetter("strings"), call.reaches))
        for package in written & sys.modules.keys():  # as in `importlib.resources.files("shop")`
            packages.update(directories_of(package))
        # Readers expand these.
        written.update(path for path in call.absent if "*" in path or path[:1] == "~")
        values = (*others, *(argument.value for argument in call.arguments))
        given = {text for value in values for text in strings_in(value)}
        return CallStrings(
            codes=[function.__code__ for reach in call.reaches for function in reach.functions],
            libraries=set().union(*map(attrgetter("spoken"), call.reaches)),
            identifiers=set().union(*map(attrgetter("words"), call.reaches)),
            code_strings=written,
            function_code=code,
            arguments={argument.name: argument.value for argument in call.arguments},
            argument_values=values,
            variable_values=[getter() for reach in call.reaches for getter in reach.getters],
            argument_strings=given,
            argument_paths=call.paths,
            variable_paths=set().union(*map(attrgetter("paths"), call.reaches)),
            package_directories=packages,
            variable_strings=set().union(*map(attrgetter("held"), call.reaches)),
        )

    def group(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
        """Return the key prefix that the results for these arguments share in all versions."""
        call = Call(args, kwargs)
        self._add_arguments(call, None)
        return call.group

    def is_unchanged(self, call: Call) -> bool:
        """Return whether the arguments are still as they were when the key was derived."""
        try:
            return self.group(call.args, call.kwargs) == call.group
        except SerializationError:
            return False

    def call(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        """Derive as much of the key as is possible without I/O.

        Returns:
            The call. If its key is still empty, pass it to `complete`.

        Raises:
            TypeError: The arguments do not fit the signature.
            SerializationError: No exact key can be derived.
        """
        began = cpu_time()
        call = Call(args, kwargs)
        reach, call.version = self.current()
        call.reaches = reaches = [reach]
        inputs, definitions = self._add_arguments(call, reach)
        if reach.choices:
            reaches[:], chosen = self._chosen(call, reach)
            reach = reaches[0]
            inputs |= chosen
        if definitions:
            inputs |= self._add_definitions(definitions, reaches, {})
        for found in reversed(reaches):  # the function's own classes take precedence
            if found.kinds and (scope := current_scope.get()) is not None:
                scope.of_call.update(found.named)
        if reach.askers:
            texts = (argument.value for argument in call.arguments if type(argument.value) is str)
            inputs.update(named for text in texts for named in reach.named_by(text))
        if call.reaches_tensors:
            inputs[_TORCH_MODE] = digest_of(torch_mode())
        # A caller that watches must learn what this call reads, and only a watched result tells.
        if not (self._watches or is_watched()):
            call.is_watched = False
            inputs["option watch"] = digest_of("off")
        call.check_s = cpu_time() - began
        call.checked_at = monotonic()
        if not call.looks_outside:
            return self._with_key(call)
        inputs |= self._probed(call)
        return call

    def complete(self, call: Call) -> Call:
        """Add the files and URLs to the call's key, and return the call. This blocks.

        Raises:
            UncheckableInput: A URL cannot be checked for changes.
        """
        began = cpu_time()
        inputs = dict(call.inputs)
        found = dict[str, bytes]()
        labels = Labels()
        # Only a watched run can tell which files of a folder count, so those are in the trace.
        paths = {path: type(path) is DataPath for reach in call.reaches for path in reach.paths}
        paths |= {path: type(path) is DataPath or not call.is_watched for path in call.paths}
        for outside in _outsides(call):
            for path in outside.paths():
                paths[path] = True
                if not os_path.exists(path):
                    self._caveats.add(Caveat(_NO_FILE, path, "Check that path in depends_on="))
            for label, validator in outside.validators():
                inputs[str(labels.label_for(object(), label))] = digest_of(validator)
        for path, with_directories in paths.items():
            held = files.hash_contents(path, with_directories=with_directories)
            below = sorted((name[len(path) :], digest) for name, digest in held.items())
            inputs[self._file_label(path)] = digest_of(below)
            found |= held
        call.inputs = inputs
        call.files = found
        call.absent = [path for path in paths if path not in found and not os_path.isdir(path)]
        call.add_file_time(cpu_time() - began)
        return self._with_key(call)

    def slowest_input(self, call: Call) -> str:
        """Check each input of a call once more, and name the one that takes longest."""
        times = {CODE: 0.0, FILES: call.files_s}
        for reach in call.reaches:
            for label, span in reach.spans.items():
                times[f"the {label}"] = _time_of(reach.guards.between(*span).hold)
        for argument in call.arguments:
            with suppress(NoKey):
                seconds = _time_of(self._fingerprint, argument, self._description(), None)
                times[f"the argument {argument.name}"] = seconds
        return max(times, key=times.__getitem__)

    def _file_label(self, path: str) -> str:
        return f"file {portable_path(path, self._checkout)}"

    def _with_key(self, call: Call) -> Call:
        own = [reach.digest for reach in call.reaches[:1]]
        everything = digest_of([*own, sorted(call.inputs.items())])
        call.key = f"{call.group}:{call.version}:{everything.hex():.31}{call.variant}"
        self.calls.add(ref(call, self.calls.discard))
        return call

    def in_variant(self, call: Call, variant: int) -> Call:
        """Return the call with the last digit of its finished key set to ``variant``.

        A call can have several stored results, computed from different files or environment
        variables. That digit selects among them. The given call is not modified.
        """
        if variant == call.variant:
            return call
        other = copy(call)
        other.variant = variant
        other.key = with_variant(str(call.key), variant)
        self.calls.add(ref(other, self.calls.discard))
        return other

    # --- imports that only some calls carry out (see `imports`) ---------------------------------

    def imports_id(self, calls: Sequence[Call]) -> str:
        """Return the id under which the catalog records the modules that a run imports.

        The catalog holds metadata about cached functions and their results, for listings and
        explanations.

        The id stays the same when those modules are edited.

        Args:
            calls: A single call, or the items of a batch.
        """
        paths = {path for call in calls for reach in call.reaches for path in reach.sources}
        sources = set(map(self._file_label, paths))
        inputs = [
            sorted(pair for pair in c.inputs.items() if pair[0] not in sources) for c in calls
        ]
        return digest_of([calls[0].version, inputs]).hex()

    def with_imports(self, call: Call, noted: Sequence[str]) -> Call:
        """Import the modules that such a call has imported before, and derive its key again.

        Only modules that the call's code names are imported, because any writer of the cache can
        forge the list ``noted``.
        """
        waiting = list(dict.fromkeys(noted))
        while name := next(filter(call.awaited_modules.__contains__, waiting), None):
            waiting.remove(name)
            with suppress(Exception):  # the function will find out
                import_module(name)
            call = self.call(call.args, call.kwargs)
        return call

    def after_imports(self, call: Call, late: ImportedLate, older: Mapping[str, object]) -> Call:
        """Derive a call's key again, to cover the modules that its run has just imported.

        Args:
            call: The call from before the run.
            late: The error that `after` has raised.
            older: The modules that were loaded before the run, by name.

        Raises:
            ImportedLate: The new key is not certain to describe what the function has read.
        """
        now = self.call(call.args, call.kwargs)
        now.modules = call.modules
        ids = {id(globals_in(module)) for module in older.values()}
        importers = {label for reach in call.reaches for label in reach.importers}
        differing = (label for label, _ in now.inputs.items() - call.inputs.items())
        if (
            late.changed <= importers
            and all(label.startswith("code of ") for label in differing)
            and all(current.adds_only_constants(call.reaches, ids) for current in now.reaches)
        ):
            return now
        raise late

    # --- the items of a batched function --------------------------------------------------------

    def without_items(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Call:
        """Derive the part of the cache key that all items of a batched call share."""
        return self.call(args, kwargs)

    def item_group(self, shared: str, name: str, item: Any) -> str:
        """Return the key prefix that all results for one item of a batch share, in any version.

        Args:
            shared: The corresponding key prefix of the call without any items.
            name: The parameter that takes the items.
            item: The item.
        """
        found = self._fingerprint(Argument(name, name, item), self._description(), None)
        return self._group_of([shared, found.core_digest])

    def complete_items(
        self, shared: Call, name: str, items: Iterable[tuple[Call, Any]], mode: object
    ) -> None:
        """Set the key of each item's call. This blocks, like `complete`.

        Args:
            shared: The call without any items. It covers all other inputs, so that a model is
                hashed once and not for each item.
            name: The parameter that takes the items.
            items: Each call to complete, with its item.
            mode: The caller's `torch_mode`.
        """
        shared = shared if shared.key else self.complete(shared)
        ending = str(shared.key).removeprefix(shared.group)
        walked = dict[int, Reach]()
        others = [argument for argument in shared.arguments if argument.name != name]
        label = f"argument {name}"
        # Describing a string or a number leaves nothing behind, so all of them share a description.
        primitives = PRIMITIVES - self._tracking.hash_by.keys()
        of_primitives = self._description()
        forget = self.calls.discard
        for call, item in items:
            description = of_primitives if type(item) in primitives else self._description()
            argument = Argument(name, name, item)
            found = self._fingerprint(argument, description, None)
            if found.refusal:
                raise self._refusal(argument, found.refusal)
            call.group = self._group_of([shared.group, found.core_digest])
            call.version = shared.version
            call.key = call.group + ending
            call.arguments = (argument, *others)
            call.reaches = shared.reaches
            call.inputs = {label: found.digest}
            if type(item) not in PRIMITIVES:
                call.hashed = [[(argument, found)]]
            if description.definitions or description.paths or description.has_tensors:
                call.is_watched = shared.is_watched
                self._add_item_inputs(call, description, walked, mode)
            call.inputs = {**shared.inputs, **call.inputs}
            self.calls.add(ref(call, forget))

    def _add_item_inputs(
        self, call: Call, description: Description, walked: dict[int, Reach], mode: object
    ) -> None:
        """Add the code, files and tensors in an item to the item's key."""
        ending = str(call.key).removeprefix(call.group)
        reaches = list(call.reaches)
        inputs = {**call.inputs, **self._add_definitions(description.definitions, reaches, walked)}
        call.paths = description.paths
        call.has_tensors = description.has_tensors
        call.reaches = reaches[len(call.reaches) :]  # the files of the shared ones are known
        if call.reaches_tensors:
            inputs[_TORCH_MODE] = digest_of(mode)
        call.inputs = inputs | self._probed(call)
        everything = digest_of([ending, self.complete(call).key])
        call.key = f"{call.group}:{call.version}:{everything.hex():.31}{call.variant}"
        call.reaches = reaches

    # --- arguments ------------------------------------------------------------------------------

    def _add_arguments(
        self, call: Call, reach: Reach | None
    ) -> tuple[dict[str, bytes], Mapping[str, Any]]:
        """Hash a call's arguments, and store the hashes and the resulting key prefix in the call.

        Args:
            call: The call to fill in.
            reach: The code and variables that the function refers to; None if only the key prefix
                is wanted. The prefix leaves out caches inside the arguments, so that an
                invalidation finds an object's results however the object has been used.

        Returns:
            The call's ``inputs``, and the classes and functions in its arguments, by label.
        """
        description = self._description()
        call.arguments = self._parameters.arguments(call.args, call.kwargs)
        inputs: dict[str, bytes] = {}
        given = []
        hashed = []
        for argument in call.arguments:
            found = self._fingerprint(argument, description, reach)
            if found.refusal and reach is not None:
                raise self._refusal(argument, found.refusal)
            if argument.value is None and argument.name in self._seeds and reach is not None:
                caveat = Caveat(_UNSEEDED, repr(argument.name), "Pass a number", argument.name)
                self._caveats.add(caveat)
            inputs[f"argument {argument.name}"] = found.digest
            if type(argument.value) not in PRIMITIVES:
                hashed.append((argument, found))
                if description.has_store:
                    description.has_store = False  # for the next argument
                    self._warn_of_store(argument.name)
            # Without its defaults, a call stays in its group when one is edited or added.
            if argument.default is Parameter.empty or not self._is_default(argument, found):
                given.append((argument.slot, found.core_digest))
        call.hashed = [hashed]
        call.group = self._group_of(given)
        call.inputs = inputs
        call.paths = description.paths
        call.has_tensors = description.has_tensors
        return inputs, description.definitions

    def _group_of(self, arguments: Sequence[object]) -> str:
        return f"{self._prefix}{{{digest_of(arguments).hex()}}}"

    def _description(self) -> Description:
        description = Description(Labels(), self._tracking.hash_by, self._checkout)
        description.scope = self.scope
        return description

    def _warn_of_store(self, parameter: str) -> None:
        if self._tracking.outside is None and parameter not in self._tracking.untracked:
            self._caveats.add(store_caveat(f"argument {parameter}", parameter))

    def _fingerprint(
        self, argument: Argument, description: Description, reach: Reach | None
    ) -> Fingerprint:
        value = argument.value
        known = len(description.paths)
        if type(value) is ClassOf:
            digest = digest_of(description.describe_any_class(value.kind))
            return Fingerprint(digest, digest)
        try:
            return description.fingerprint_argument(value)
        except TypeError as error:
            if value is not argument.default:
                raise self._refusal(argument, error) from error
            # The reach has the defaults, as far as they can be seen.
            if reach is not None and argument.name in reach.unseen_defaults:
                if "<" in self._name:  # this may be all that tells a factory's functions apart
                    raise self._refusal(argument, error) from error
                self._caveats.add(reach.unseen_defaults[argument.name])
            return Fingerprint(b"", b"")
        finally:
            if argument.name in self._logs:
                del description.paths[known:]

    def _is_default(self, argument: Argument, found: Fingerprint) -> bool:
        value = argument.value
        default = argument.default
        if value is default or type(value) is not type(default):
            return value is default
        with suppress(TypeError):
            return (
                self._description().fingerprint_argument(default).core_digest == found.core_digest
            )
        return False

    def _refusal(self, argument: Argument, why: object) -> NoKey:
        kind = type(argument.value)
        is_container = module_of(kind) == "builtins"
        reason = str(why).partition("\n")[0]
        return NoKey(
            self._name,
            f"its argument {argument.name!r} has no key",
            f" ({reason}). Identify it by hash_by="
            f"{{{'its class' if is_container else kind.__name__}: a function}} or __cache_key__"
            f", or, only if the result does not depend on it, pass ignore=[{argument.name!r}]",
        )

    # --- code, and the outside ------------------------------------------------------------------

    def _walk(self, root: Any, tracking: Tracking, **options: Any) -> Reach:
        try:
            reach = reach_of(root, tracking, self._checkout, **options)
        except UnknownVariable as error:
            raise self._refusal_of_variable(error) from error
        self._caveats.add(*self.unanswered(reach.warnings))
        return reach

    def _chosen(self, call: Call, reach: Reach) -> Chosen:
        """Hash the parts of variables that the arguments select, such as ``RATES[country]``."""
        choices = self._choices
        if choices is None or choices.reach is not reach:
            choices = self._choices = Choices(reach)
        # Reversed, since a word in ``**kwargs`` may be the name of a positional-only parameter.
        arguments = {argument.name: argument.value for argument in reversed(call.arguments)}
        try:
            chosen = choices.of(arguments)
        except UnknownVariable as error:
            raise self._refusal_of_variable(error) from error
        for found in chosen.reaches:
            self._caveats.add(*self.unanswered(found.warnings))
        return chosen

    def _refusal_of_variable(self, error: UnknownVariable) -> NoKey:
        why = f"its variable {error.name!r} has no key" if error.name else "it has no key"
        remedy = "Give cached() hash_by= to say what identifies it"
        return NoKey(self._name, why, f" ({error}). {remedy}")

    def _add_definitions(
        self, definitions: Mapping[str, Any], reaches: list[Reach], walked: dict[int, Reach]
    ) -> dict[str, bytes]:
        """Hash the code of the classes and functions in arguments, and return the hashes by label.

        A reach is the user's code and variables that a function refers to, directly or indirectly.

        Args:
            definitions: The classes and functions, by label.
            reaches: The call's reaches, to which each definition's reach is appended.
            walked: The reaches that this call has already checked, by the definition's id.
        """
        inputs = {}
        ordered = sorted(definitions.items())
        for _, definition in ordered:
            if id(definition) not in walked:
                walked[id(definition)] = self._reach_in_argument(definition, reaches)
            reaches.append(walked[id(definition)])
        for label, definition in ordered:
            # `isinstance` tells a class from an identical one that has replaced it.
            known_as = [reach.classes.get(id(definition)) for reach in reaches]
            inputs[f"code of {label}"] = digest_of([walked[id(definition)].digest, known_as])
        return inputs

    def _reach_in_argument(self, definition: Any, others: Sequence[Reach]) -> Reach:
        """Return the reach of a class or function in an argument, reusing it if still current.

        A reach is the user's code and variables that a function refers to, directly or indirectly.

        Args:
            definition: The class or function.
            others: The call's reaches so far, beginning with the cached function's.
        """
        introspected = frozenset(others[0].mentioned.intersection(INTROSPECTED))
        with_large = [reach for reach in others if reach.origin.large]
        beside = max(with_large, key=lambda reach: len(reach.summarized), default=None)
        # All or nothing, so that most calls can reuse the reach whatever else they pass.
        spent = MAX_TOTAL_WORK if sum(reach.work for reach in others) > MAX_TOTAL_WORK else 0
        key = id(definition), introspected, spent  # a reach keeps its root, and so that id, alive
        reach = self._reaches.get(key)
        if reach is None or reach.origin.beside is not beside or not reach.is_current():
            tracking = self._tracking._replace(outside=None, introspected=introspected)
            reach = self._walk(definition, tracking, is_argument=True, beside=beside, spent=spent)
            if "<" not in getattr(definition, "__qualname__", ""):  # a closure may hold much
                self._reaches.put(key, reach)
        return reach

    def _probed(self, call: Call) -> dict[str, bytes]:
        """Return the fingerprints of the variables, packages and functions in ``depends_on``."""
        found = {}
        labels = Labels()
        for outside in _outsides(call):
            arguments = None
            if outside.arguments and outside is self._tracking.outside:
                arguments = self._parameters.by_name(call.args, call.kwargs)
            elif outside.arguments and self._tracking.outside is None:
                self._caveats.add(_INNER_ARGUMENTS)
            for label, value in outside.values(arguments):
                description = Description(labels, self._tracking.hash_by, self._checkout)
                try:
                    found[str(labels.label_for(object(), label))] = description.digest(value)
                except TypeError as error:
                    raise NoKey(self._name, f"the {label} has no key", f" ({error})") from error
                call.paths = [*call.paths, *description.paths]
        return found

    def check_memos(
        self, call: Call, guessed: Mapping[InputId, bytes], seen: Mapping[InputId, bytes]
    ) -> Iterator[Caveat]:
        """Yield a warning for each `functools.cache` or `Load` that may hold an outdated value.

        Such a value would be stored in a new result, and outlive the process. We must not clear the
        helper's cache, which may hold a singleton. Call this before the run, and again afterwards
        with the inputs that the run has revealed.

        Args:
            call: The call.
            guessed: The states of inputs that the run was not seen to read, perhaps because a
                helper had cached them.
            seen: The states of the inputs that the run has read itself.
        """
        for memo, digest in _memos_of(call):
            known = _memo_inputs.get(memo)
            is_helper = type(memo) is LRU_CACHE_WRAPPER
            is_filled = memo.cache_info().currsize if is_helper else known is not None
            since = "its first call" if known is None and is_filled else ""
            if known is None or not is_filled:
                known = _memo_inputs[memo] = Recent(files.MAX_FILES)
            for thing, state in seen.items():
                known.put(thing, state)
            rules = self._tracking.untracked, *self._tracking.hash_by  # the hash depends on these
            shared = [pair for pair in call.inputs.items() if pair[0].startswith(_SHARED_INPUTS)]
            # Without a hash of the helper's own code, any change of this function's may matter.
            code = (rules, digest) if digest else (self._prefix, call.reaches[0].digest)
            in_key = [(InputId(Kind.FILE, path), state) for path, state in call.files.items()]
            for source, now in (code, *in_key, *shared, *guessed.items()):
                if (then := known.get(source)) is None:
                    known.put(source, now)
                elif then != now:
                    since = "a change of the code or its inputs"
            if since:
                yield _outdated_memo(memo, since)

    def note_empty(self, memos: Iterable[Any]) -> None:
        """Tell `check_memos` that these helpers were empty when the latest run began."""
        _memo_inputs.update({memo: Recent(files.MAX_FILES) for memo in memos})

    # --- after the function has run -------------------------------------------------------------

    def check_arguments(self, call: Call) -> None:
        """Hash the arguments again after the run, to check that the function has not changed them.

        A hit would not repeat such a change, so the program would go on with other data.

        Raises:
            ChangedArgument: An argument is no longer as the key describes it.
        """
        pairs = [pair for hashed in call.hashed for pair in self._hashed_again(call, hashed)]
        if not pairs:
            return
        code = getattr(innermost(self.function), "__code__", None)
        assigned = analyze(code).assigned if code else ()
        changed = {
            name: f"{_RETURN_IT}. {advice_for_change(old, new)}"
            for name, old, new in pairs
            if is_mutated(old, new, assigned)
        }
        if changed:
            self._caveats.add(*(Caveat(_CHANGES, repr(name), changed[name]) for name in changed))
            raise ChangedArgument(f"it has changed its argument {listed([*map(repr, changed)])}")
        for _, before, after in pairs:
            remember_fills(before, after)
        call.loads = [fill for _, _, after in pairs for fill in lazy_loads_in(after)]

    def _hashed_again(
        self, call: Call, hashed: _Hashed
    ) -> Iterator[tuple[str, Fingerprint, Fingerprint]]:
        """Yield each argument's name with its fingerprints from before and after the run.

        Default values are skipped, because they are checked with the function's code and globals.
        """
        description = self._description()
        for argument, before in hashed:
            try:
                after = self._fingerprint(argument, description, None)
            except NoKey:
                after = Fingerprint(b"", b"")
            if argument.value is not argument.default:
                yield argument.name, before, after
        call.modules |= description.modules

    def after(self, call: Call) -> Call:
        """Verify after a run that the code and variables in the cache key have not changed.

        Changes that the function has made itself are accepted. Return the call with its
        ``depends_on`` option evaluated again.

        Raises:
            ImportedLate: The run has imported code that the key does not cover.
            SerializationError: Something other than the function has changed code or variables.
        """
        release_unused()
        if not (outdated := [reach for reach in call.reaches if not reach.is_current()]):
            return self.probed_again(call)
        try:
            changed = [label for reach in outdated for label in reach.adopt_changes()]
        except UnknownVariable as error:
            changed = [f"variable {error.name}"]
        late = {name for reach in call.reaches for name in reach.unimported if name in sys.modules}
        if changed and late:
            raise ImportedLate(late, changed)
        if changed:
            raise SerializationError(
                f"the {listed(changed)} changed while it was running. {USE_CONSTANT}"
            )
        reach, _ = self.current()  # warns about what the function has changed
        call.reaches_after = self._chosen(call, reach).reaches if reach.choices else [reach]
        return self.probed_again(call)

    def probed_again(self, call: Call) -> Call:
        """Return a copy of a call with ``depends_on`` evaluated again, to pass to `complete`.

        A call without external inputs is returned as it is.
        """
        if not call.looks_outside:
            return call
        now = copy(call)
        now.key = ""
        now.inputs = {**call.inputs, **self._probed(now)}
        return now

    def check_files(self, before: Call, after: Call, watch: Watch) -> None:
        """Check that the inputs in the key are unchanged after a run, except for its own output.

        Raises:
            SerializationError: An input has changed that is not a file made by the function.
        """
        labels = sorted(label for label, _ in before.inputs.items() - after.inputs.items())
        paths = sorted({path for path, _ in before.files.items() ^ after.files.items()})
        changed = [label for label in labels if not label.startswith("file ")]
        changed += [f"file {path}" for path in paths if not _is_output(path, before, after, watch)]
        if changed:
            raise SerializationError(
                f"the {listed(changed)} changed while it was running; call it again afterwards"
            )

    def unreached(self, call: Call, found: Iterable[tuple[str, ...]]) -> Iterator[Caveat]:
        """Yield a warning for each class or function that a run has found, and the key lacks.

        ``found`` holds their modules and names. A saved model, for one, holds only the names of the
        user's transformers, not their code.
        """
        for home, path in sorted(found):
            if (module := sys.modules.get(home)) is None or not is_user_code(module):
                continue
            start = module_name(vars(module))
            name = path.rpartition(".")[2]
            labels = f"class {start}.{name}", f"function {start}.{path}"
            is_reached = any(label in reach.symbols for reach in call.reaches for label in labels)
            if not is_reached and not self._tracking.leaves_out(name, f"{start}.{path}"):
                what = "finds {} through a pickle or a name, and will not notice edits of it"
                yield Caveat(what, f"{start}.{path}", "List it in depends_on=", name)


def _memos_of(call: Call) -> Iterator[tuple[Any, bytes]]:
    """Yield what a call may have loaded earlier, each with the hash of the code that loads it."""
    for reach in (*call.reaches, *filter(attrgetter("loads"), call.reaches_after)):
        yield from reach.memos.items()
    for fill in call.loads:
        classes = (reach for reach in call.reaches if reach.origin.is_argument)
        if digests := {digest for reach in classes for digest in reach.loaders_of(fill.name)}:
            yield fill, digest_of(sorted(digests))


def _outdated_memo(memo: Any, since: str) -> Caveat:
    is_helper = type(memo) is LRU_CACHE_WRAPPER
    name = getattr(memo, "__name__", "the helper") if is_helper else memo.name
    reset = f"call {name}.cache_clear()" if is_helper else f"reset {name}"
    what = f"may store what {{}} remembers from before {since}"
    return Caveat(what, name, f"If that is outdated, {reset} and clear() this function", name)


def _time_of(function: Callable[..., object], *args: object) -> float:
    began = cpu_time()
    function(*args)
    return cpu_time() - began


def _outsides(call: Call) -> Iterable[DependsOn]:
    return dict.fromkeys(outside for reach in call.reaches for outside in reach.outsides)


def _is_output(path: str, before: Call, after: Call, watch: Watch) -> bool:
    """Whether the function has made this file or directory, which differs after the call."""
    real = os_path.realpath(path)
    if real in watch.written:
        return path in after.files
    # Native code writes unseen, so a new file is taken for the function's own if it was given that
    # very path. In a directory that was there, it may be an input that has arrived meanwhile.
    if path in before.files or real in watch.read:
        return False
    is_named = any(f"{path}/".startswith(f"{absent}/") for absent in before.absent)
    return is_named or (after.files[path] == files.DIRECTORY and bool(watch.written))
