"""Runs a cached function after a miss, and records what else its result depends on.

A `Watch` collects what the run reads.

A key describes what is known before a call. The caller of `begin_run` then takes these steps:

1. `Run.compute` calls the function, and watches which files and environment variables it uses.
2. `Run.check_inputs` verifies that nothing in the key changed while the function was running.
3. `Run.build_traces` lists the inputs that the key lacks, to be stored with the result.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from queue import LifoQueue, PriorityQueue, SimpleQueue
from typing import Any, Protocol

from tiercluster.errors import SerializationError
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.hashing.clients import receiving_cookies
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.memoize.inputs import environment, patches
from tiercluster.memoize.inputs.active_watches import Caller
from tiercluster.memoize.inputs.earlier_runs import CONNECTIONS, LIBRARY_VARIABLES
from tiercluster.memoize.inputs.generators import holds_random_query
from tiercluster.memoize.inputs.input_checks import InputChecker
from tiercluster.memoize.inputs.job_wrappers import OLDER_PROCESSES, OLDER_THREADS
from tiercluster.memoize.inputs.recording import Recording
from tiercluster.memoize.inputs.traces import (
    MAX_CACHED_TRACES,
    Input,
    InputId,
    Kind,
    Root,
    Trace,
    secret_input,
)
from tiercluster.memoize.inputs.watching import Watch
from tiercluster.memoize.inputs.workers import REMOTE_EXECUTORS, WorkerDetector, has_initializer
from tiercluster.memoize.keys.call import Call
from tiercluster.memoize.keys.call_strings import collect_call_strings
from tiercluster.memoize.keys.default_keys import DefaultKeys
from tiercluster.memoize.keys.errors import HasHiddenInputs, ImportedLate, listed
from tiercluster.memoize.keys.external_inputs import (
    check_external_inputs,
    find_missing_dependencies,
)
from tiercluster.memoize.keys.function_keys import FunctionKeys
from tiercluster.memoize.keys.library_versions import LibraryVersions, read_versions
from tiercluster.memoize.keys.loaders import Loaders
from tiercluster.memoize.keys.other_caches import find_other_caches
from tiercluster.memoize.keys.stale_memos import check_memos
from tiercluster.memoize.reach.imports import is_loaded
from tiercluster.operations.steps import Compute, FileWork, Procedure
from tiercluster.values.classes import current_scope

from . import flights
from .draws import DrawDetector
from .inheritance import current_inheritance, follow_into_threads
from .key_steps import complete_key, yield_to_event_loop
from .overwritten_outputs import warn_about_overwritten_outputs
from .payoff import NOTICEABLE_CHECK_S
from .plugins import PluginInputs

# These talk to their servers in native code.
_NATIVE_CLIENTS = frozenset(("psycopg", "psycopg2", "MySQLdb", "pyodbc", "oracledb", "grpc"))
# Unlike with a plain `Queue`, we do not see which thread takes the items from these.
_UNWATCHED_QUEUES = (SimpleQueue, LifoQueue, PriorityQueue)

_pack_with_cache = lru_cache(MAX_CACHED_TRACES)(Trace.pack)


class Run(Protocol):
    """One execution of a cached function, for a single call or for a batch."""

    def compute(self, step: Compute) -> Procedure[Any]:
        """Have the user's function called, and return its result."""

    def check_inputs(self) -> Procedure[Call]:
        """Verify that the key still describes the inputs, and return the call to store it under.

        The returned call has a different key if the function created files that are in the key.

        Raises:
            ImportedLate: The function imported code that its key does not cover.
            SerializationError: An argument or another input changed during the run.
        """

    def record_imports(
        self, catalog: Catalog, calls: Sequence[Call], ttl_s: float | None
    ) -> Procedure[None]:
        """Store which of the user's modules the run imported, for `repeat_earlier_imports`."""

    def add_late_imports_to_key(self, error: ImportedLate) -> Procedure[Call]:
        """Recover from an `ImportedLate` error, with a key that covers the newly imported modules.

        Raises:
            ImportedLate: No key is certain to be right, so ``error`` is raised again.
        """

    def build_traces(
        self, call: Call, result: Any, items: Sequence[Any] = ()
    ) -> Procedure[list[bytes]]:
        """Return the packed trace of the result, or one trace for each item of a batch.

        Args:
            call: The call that `check_inputs` returned.
            result: What the function returned.
            items: The items of the batch; empty for a single call.

        Raises:
            SerializationError: An input changed during the run, or cannot be checked.
        """


def begin_run(keys: FunctionKeys, libraries: LibraryVersions, call: Call) -> Run:
    """Prepare to run a cached function. Call `Run.compute` right afterwards."""
    if isinstance(keys.scheme, DefaultKeys):
        return DefaultKeyRun(keys, keys.scheme, libraries, call)
    return CustomKeyRun(call)


class CustomKeyRun:
    """A `Run` of a function with ``key=``. That key is trusted to describe all of the inputs."""

    def __init__(self, call: Call) -> None:
        self._call = call

    def compute(self, step: Compute) -> Procedure[Any]:
        return (yield step)

    def check_inputs(self) -> Procedure[Call]:
        return _finished(self._call)

    def record_imports(
        self, catalog: Catalog, calls: Sequence[Call], ttl_s: float | None
    ) -> Procedure[None]:
        return _finished(None)

    def add_late_imports_to_key(self, error: ImportedLate) -> Procedure[Call]:
        return _finished(self._call)

    def build_traces(
        self, call: Call, result: Any, items: Sequence[Any] = ()
    ) -> Procedure[list[bytes]]:
        return _finished([b""] * _count_results(items))


class DefaultKeyRun:
    """A `Run` of a function whose key is derived from its arguments, code and variables."""

    def __init__(
        self, keys: FunctionKeys, scheme: DefaultKeys, libraries: LibraryVersions, call: Call
    ) -> None:
        """Prepare to observe one run, and note the state of the process for comparison after it."""
        self._keys = keys
        self._scheme = scheme
        self._settings = scheme.settings
        self._libraries = libraries
        self._call = call
        self._workers = WorkerDetector()

        # The reasons not to store the result. A helper under `functools.cache` is one, if it holds
        # a value from outdated inputs.
        self._hidden_inputs = list(check_memos(self._settings, call, guessed={}, seen={}))

        # Copying `sys.modules` is slow, and needed only if the function may import more modules.
        self._modules_before = sys.modules.copy() if call.modules_to_import else None

        # The watch records what the function reads, except for what the user has excluded.
        self._exclusions = Exclusions(scheme.input_checker, scheme.arguments.excluded_paths(call))
        self._watch = Watch(self._exclusions)

        # The cached calls in any threads that the function starts are part of this run.
        follow_into_threads(self._watch)
        flights.follow_into_threads(self._watch)

        # These track values that helpers keep in memory, and modules that are imported by name.
        self._loaders = Loaders(call, self._watch, current_inheritance())
        self._plugins = PluginInputs(scheme, call, self._watch)

        # Note what is now at each path argument, so that we can tell which files the run adds. This
        # is for folders and for paths that do not exist yet. The key already covers files.
        for path in call.paths:
            if call.is_watched and path not in call.files:
                self._watch.record_path_argument(path)

        # Checking a stored result notes the states that a hit gives to the random generators. If
        # the result then failed to load, they are still there, and must not be applied.
        scope = current_scope.get()
        if scope is not None:
            scope.generator_states.clear()
        self._random_generators = DrawDetector()

    def compute(self, step: Compute) -> Procedure[Any]:
        """Have the user's function called, and record its inputs unless it has ``watch=False``."""
        with receiving_cookies(self._settings.scope.function):
            if self._call.is_watched:
                result = yield from patches.running(self._watch, step)
            else:
                result = yield step

        self._random_generators.stop()
        return result

    # --- checking the key -----------------------------------------------------------------------

    def check_inputs(self) -> Procedure[Call]:
        """Verify that the arguments, code, variables and files in the key have not changed.

        Returns:
            The call to store the result under. Its key differs if the run has created files in it.

        Raises:
            SerializationError: An input has changed, or could not be observed throughout the run.
        """
        if self._watch.interruption is not None:
            raise SerializationError(
                f"{self._watch.interruption} while the function was running, so tiercluster could "
                "not record all the files and other inputs that the function read, and would not "
                "notice when they change"
            )

        # We cannot observe worker processes, so some of the checks below are stricter with them.
        self._watch.has_workers |= self._workers.have_workers_existed()

        # Hash the arguments, code and libraries again.
        was_hashing_slow = self._call.check_s > NOTICEABLE_CHECK_S
        if was_hashing_slow:  # It will be as slow again, so let other tasks run first.
            yield from yield_to_event_loop()
        self._scheme.arguments.check_unchanged(self._call)
        self._scheme.code.check_unchanged(self._call)
        self._scheme.libraries.check_unchanged(self._call)

        # Read the call's files and its ``depends_on=`` entries again.
        call_after = yield from self._reread_external_inputs()
        has_external_inputs = call_after is not self._call
        if has_external_inputs:
            check_external_inputs(self._call, call_after, self._watch)
        self._check_no_hidden_imports(call_after)

        # Note which code any new worker processes have, since they may outlive a change to it.
        if self._watch.has_workers:
            code_digests = [code.digest for code in call_after.reachable_code]
            self._workers.remember_new_workers(self._watch.began_ns, code_digests)
        return call_after

    def _reread_external_inputs(self) -> Procedure[Call]:
        """Return the call with its files and its ``depends_on`` option evaluated again."""
        call = self._scheme.external.reevaluate(self._call)
        return (yield from complete_key(self._keys, call))

    def _may_have_used_other_processes(self, call: Call) -> bool:
        return self._watch.has_workers or not call.library_packages.isdisjoint(REMOTE_EXECUTORS)

    def _check_no_hidden_imports(self, call: Call) -> None:
        """Raise SerializationError if the run may have executed a module that the key lacks.

        The key covers only the modules that are loaded in this process. But a module's code also
        runs if its import fails halfway, or if a worker process imports it.
        """
        for reachable_code in call.reachable_code:
            imports_in_code = reachable_code.imports
            attempted_imports = imports_in_code.modules & self._watch.imports

            # Each check raises an error if one of the modules is not loaded in this process.
            if attempted_imports:
                _check_all_loaded(attempted_imports, problem="it failed to import")
            elif self._may_have_used_other_processes(call):
                _check_all_loaded(
                    imports_in_code.possibly_in_workers,
                    problem="a worker process may have imported",
                )

    def record_imports(
        self, catalog: Catalog, calls: Sequence[Call], ttl_s: float | None
    ) -> Procedure[None]:
        """Store the names of the user's modules that the function has imported during this run.

        The result's key includes the code of those modules. A later process can then import the
        same modules before its lookup, and arrive at the same key without running the function.
        """
        if self._modules_before is None:  # All that the function imports was loaded already.
            return

        new_modules = _user_modules_loaded_since(self._modules_before)

        # A package with a ``__getattr__`` may load ``package.name`` only when it is first used.
        other_names = self._call.modules_to_import.difference(new_modules)
        new_modules += sorted(filter(is_loaded, other_names))
        if new_modules:
            yield from catalog.add_imports(self._scheme.imports_id(calls), new_modules, ttl_s)

    def add_late_imports_to_key(self, error: ImportedLate) -> Procedure[Call]:
        """Derive the key again, so that it covers the modules that the function has imported.

        The first key could not include the code of modules that were not loaded yet. ``error`` has
        reported that, and is raised again if the key cannot be corrected.
        """
        if self._modules_before is None:  # We cannot tell which modules are new.
            raise error

        extended_call = self._scheme.rederive_after_imports(self._call, error, self._modules_before)
        extended_call = yield from complete_key(self._keys, extended_call)

        # Check that the input files are still as they were before the run. This comes last, so that
        # it also finds a change while the new key was being derived.
        call_after = yield from self._reread_external_inputs()
        check_external_inputs(self._call, call_after, self._watch)

        self._check_no_hidden_imports(extended_call)
        return extended_call

    # --- building the trace ---------------------------------------------------------------------

    def build_traces(
        self, call: Call, result: Any, items: Sequence[Any] = ()
    ) -> Procedure[list[bytes]]:
        """Return the serialized trace of each result: the inputs that a later hit must check.

        A trace has two parts. The files and variables that were read can differ between the items
        of a batch. The rest, such as the versions of libraries, is common to all items.

        Args:
            call: The call as `check_inputs` returned it. (``self._call`` is from before the run.)
            result: What the function returned.
            items: The items of a batch, each of which gets a trace. Empty for a single call.

        Raises:
            HasHiddenInputs: The run has an input that no hit could check.
        """
        if self._call.is_watched:
            inputs_per_result = yield from self._collect_inputs(call, result, items)
        else:
            # ``watch=False`` records no files or variables. But a helper that holds an outdated
            # value still keeps the results from being stored.
            self._hidden_inputs += check_memos(self._settings, call, guessed={}, seen={})
            inputs_per_result = [()] * _count_results(items)

        # We cannot see the cached calls in other processes. So assume one for each cached function
        # that the code uses, and let the result depend on it.
        has_workers = self._may_have_used_other_processes(call)
        inheritance = current_inheritance()
        if has_workers and inheritance is not None:
            for code in call.reachable_code:
                sources = (callee._as_source() for callee in code.definitions.cached_functions)
                for source in filter(None, sources):
                    yield from inheritance.add_calls_in_workers(source)

        is_batch = bool(items)
        used_network = self._has_used_network(call)
        random_use = self._random_generators.describe(
            call, used_by_hits=self._watch.generators, used_network=used_network, is_batch=is_batch
        )

        # Refuse a result that may depend on something that no hit could check, unless the user has
        # listed that in ``untracked=``. Only watching shows what ``import_module(name)`` loads.
        has_seen_all_imports = self._call.is_watched and not self._watch.has_workers
        hidden_inputs = [
            *self._hidden_inputs,
            *random_use.hidden_inputs,
            *find_missing_dependencies(call),  # ``depends_on=`` may have a typo
            *find_other_caches(call, list(self._watch.read)),  # such as joblib's
            *(() if has_seen_all_imports else call.computed_imports),
            # The run may have unpickled objects whose classes are not in the key.
            *self._scheme.code.find_code_outside_key(call, self._watch.unpickled),
        ]
        undeclared = [
            hidden
            for hidden in hidden_inputs
            if hidden.name is None or not self._exclusions.excludes_name(hidden.name)
        ]
        if undeclared:
            raise HasHiddenInputs(self._settings.name, undeclared)

        # All results depend on the secrets that the key leaves out, on the libraries that the code
        # names, and on those that only the run has shown.
        libraries = self._libraries.record(call, has_workers=has_workers)
        inputs = [*random_use.inputs]
        inputs += [secret_input(name, value) for name, value in sorted(call.secrets.items())]
        if self._watch.libraries:
            shown_by_run = read_versions(self._watch.libraries)
            inputs += (library for library in shown_by_run if library not in libraries.used)
        inputs += self._exclusions.used_patterns_as_inputs()
        common_trace = Trace(
            inputs=tuple(inputs),
            libraries=libraries,
            generator_changes=tuple(random_use.changes),
            used_network=used_network,
            streams_read=self._scheme.arguments.find_streams_read(self._call, is_batch=is_batch),
        )

        # Pack each trace, and pass its inputs on to the run's cached callers. Equal traces, as are
        # usual in a batch, are packed only once.
        checker = self._scheme.input_checker
        trace_by_inputs = {}
        for own_inputs in dict.fromkeys(inputs_per_result):
            all_inputs = tuple(dict.fromkeys((*own_inputs, *inputs)))
            if all_inputs:
                trace = replace(common_trace, inputs=all_inputs, place=checker.location_hash())
                checker.report_to_callers(trace)
                trace_by_inputs[own_inputs] = trace.pack()
            else:
                # Most calls of a function then have the same trace, so its packed form is cached.
                checker.report_to_callers(common_trace)
                trace_by_inputs[own_inputs] = _pack_with_cache(common_trace)
        return [trace_by_inputs[own_inputs] for own_inputs in inputs_per_result]

    def _collect_inputs(
        self, call: Call, result: Any, batch_items: Sequence[Any]
    ) -> Procedure[list[tuple[Input, ...]]]:
        """Find the files and variables that a run has used, so that later hits can check them.

        The watch has recorded what the run read directly. This adds the inputs that the watch
        could not see, and then hashes them all. It returns the inputs of each item of a batch, or
        of the only result of a single call.
        """
        # An API client reads variables such as ``OPENAI_BASE_URL`` only once, but they
        # affect every later result. They are remembered both by function and by library, and any
        # name that the code uses may be that of a library.
        if not LIBRARY_VARIABLES.is_empty:
            for code in call.reachable_code:
                possible_libraries = code.names.read | code.names.identifiers
                functions = code.definitions.functions
                for name in LIBRARY_VARIABLES.recall(functions, possible_libraries):
                    self._watch.record_variable(name, os.environ.get(name), Caller.LIBRARY)

        # Add the modules that the run has imported by name, with their code and their libraries.
        call_with_plugins = self._plugins.record(call, batch_items)
        self._watch.libraries.update(call_with_plugins.library_modules - call.library_modules)

        # Native code opens files unseen, so any string that the function had may be a path.
        # That includes the values of the environment variables that the user's code has read.
        checker = self._scheme.input_checker_for(call)
        reads = list(self._watch.variables.items())
        variables = {name: read.value for name, read in reads if read.caller is Caller.USER}
        if self._watch.has_iterated_environment:  # as a class of settings does
            variables |= checker.read_settings()

        extra_values = list(batch_items)
        for name, value in variables.items():
            if value and environment.may_be_setting(name) and not is_secret(name, value):
                extra_values.append(value)
        strings = collect_call_strings(self._settings.function, call_with_plugins, extra_values)

        # The call's values reveal two more things that the watch cannot see: random draws in a
        # Polars query, and a ``queue.put`` that may hand work to a thread that we do not observe.
        values = [*strings.argument_values, *strings.variable_values]
        if "polars" in call.library_packages and holds_random_query(values):
            self._watch.generators.add("polars")
        may_call_put = "put" in strings.identifiers
        if may_call_put and any(type(value) in _UNWATCHED_QUEUES for value in values):
            self._watch.has_unwatched_thread = True

        # A helper such as ``load_model()`` may have kept what it read in an earlier run.
        passed_values = [*batch_items, *[argument.value for argument in call.arguments]]
        self._hidden_inputs += self._loaders.record(
            call_with_plugins, passed_values, self._plugins.helpers_filled_before
        )

        # Hashing the inputs reads files, which an async client does in a thread.
        recording = Recording(self._watch, strings, checker, files_in_key=call.files)
        hash_inputs = partial(recording.collect_inputs, result, batch_items)
        inputs_per_result: list[tuple[Input, ...]] = yield FileWork(hash_inputs)

        # Collect the reasons why a hit might differ from a run, although its inputs match. For
        # example, a helper under `functools.cache` may hold a value from before an input changed.
        states = recording.states()
        self._hidden_inputs += check_memos(
            self._settings, call_with_plugins, guessed=states.guessed, seen=states.seen
        )
        self._hidden_inputs += [*self._plugins.hidden_inputs, *recording.hidden_inputs]
        self._hidden_inputs += self._find_uses_of_old_workers(call, [*states.seen, *states.guessed])

        if not batch_items and inputs_per_result[0]:
            warn_about_overwritten_outputs(self._scheme, call, inputs_per_result[0])
        return inputs_per_result

    def _find_uses_of_old_workers(
        self, call: Call, inputs: Iterable[InputId]
    ) -> Iterator[HiddenInput]:
        """Report each way in which the run has sent work to a thread or process older than itself.

        We have not seen what such a worker has loaded, so it may have answered with outdated code
        or data. Each report is a `HiddenInput`, which keeps the result from being stored.
        """
        if self._watch.has_unwatched_thread:
            yield HiddenInput(
                "it sends work to a thread that was already running, and whose inputs are unknown",
                "Use a ThreadPoolExecutor, or list what the thread uses in depends_on=",
                name=OLDER_THREADS,
            )

        for argument in call.arguments:
            if has_initializer(argument.value):
                yield HiddenInput(
                    f"its argument {argument.name} is a pool whose initializer is not hashed",
                    "Create the pool inside the function, or pass the initializer's values too",
                    name=f"workers:{argument.name}",
                )

        workers = self._watch.receiving_workers
        if not workers:
            return
        files_kept_in_memory = _files_that_workers_may_keep(call, inputs)
        code_digests = [code.digest for code in call.reachable_code]
        if self._workers.may_be_outdated(workers, code_digests, files_kept_in_memory):
            yield HiddenInput(
                "it sends work to processes that were already running, and that may have older "
                "code or variables",
                "Create the pool inside the function, or restart it after each change",
                name=OLDER_PROCESSES,
            )

    def _has_used_network(self, call: Call) -> bool:
        """Return whether the run has talked to a server, as far as Python can tell.

        A request on an open connection raises no event, and neither does a native driver. So it is
        enough that the code has a client or a driver, or has connected during an earlier run.
        """
        if self._watch.used_network or call.has_client:
            return True

        for code in call.reachable_code:
            if code.has_client or not _NATIVE_CLIENTS.isdisjoint(code.names.identifiers):
                return True
            if not CONNECTIONS.is_empty and CONNECTIONS.recall(code.definitions.functions, ()):
                return True
        return False


class Exclusions:
    """Decides which files and variables the options of a function exclude from one run's inputs.

    Args:
        checker: Knows the patterns in the ``untracked`` option.
        ignored_paths: The path arguments that ``ignore`` or ``hash_by`` covers, with final slashes.
    """

    def __init__(self, checker: InputChecker, ignored_paths: tuple[str, ...]) -> None:
        self._checker = checker
        self._ignored_paths = ignored_paths
        self.has_excluded_paths = bool(ignored_paths)
        self._used_patterns: set[str] = set()

    def excludes_path(self, path: str) -> bool:
        pattern = self._checker.pattern_for_path(path)
        if pattern:
            self._used_patterns.add(pattern)
        is_excluded = bool(pattern) or f"{path}/".startswith(self._ignored_paths)
        self.has_excluded_paths |= is_excluded
        return is_excluded

    def excludes_variable(self, name: str) -> bool:
        pattern = self._checker.pattern_for_variable(name)
        if pattern:
            self._used_patterns.add(pattern)
            return True
        return False

    def excludes_name(self, name: str) -> bool:
        pattern = self._checker.pattern_for_name(name)
        if pattern:
            self._used_patterns.add(pattern)
            return True
        return False

    def used_patterns_as_inputs(self) -> Iterator[Input]:
        """Yield an input for each pattern in ``untracked`` that has excluded something.

        If the user removes such a pattern, the result's trace is incomplete, and must be a miss.
        """
        for pattern in sorted(self._used_patterns):
            option = Input(Kind.UNTRACKED, Root.NONE, os.fsencode(pattern))
            yield self._checker.with_current_state(option)


def _user_modules_loaded_since(modules_before: Container[str]) -> list[str]:
    return [
        name
        for name, module in sys.modules.copy().items()
        # `sys.modules` may also hold objects that are not modules, and have no globals.
        if name not in modules_before and globals_in(module) and is_user_code(module)
    ]


def _files_that_workers_may_keep(call: Call, inputs: Iterable[InputId]) -> set[str]:
    """Return the files whose old contents a worker process may still hold after they change."""
    # A worker keeps the code that it has imported.
    paths = {
        function.__code__.co_filename
        for code in call.reachable_code
        for function in code.definitions.functions
    }

    # With helpers under `functools.cache`, it may also keep the data that they have loaded.
    has_caching_helpers = any(code.memo_digests for code in call.reachable_code)
    if has_caching_helpers:
        paths.update(call.files)
        paths.update(used.name for used in inputs if used.kind is Kind.FILE)
    return paths


def _check_all_loaded(modules: set[str], problem: str) -> None:
    """Raise SerializationError, with ``problem`` as its reason, unless the modules are loaded."""
    missing = sorted(name for name in modules if name not in sys.modules)
    if missing:
        raise SerializationError(
            f"{problem} {listed(missing)}, so changes to that code would go unnoticed; move the "
            "import to the top of the module"
        )


def _count_results(items: Sequence[Any]) -> int:
    """Return the number of results of a run: one for each item of a batch, and otherwise one."""
    return len(items) or 1


def _finished[T](result: T) -> Procedure[T]:
    """Return a procedure that takes no steps, and has this result."""
    yield from ()  # This makes the function a generator.
    return result
