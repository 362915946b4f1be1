"""Finds the source files that a run's workers import, and what they may have that is outdated.

Unless it is forked, a worker runs the user's files as they are now. The key describes the modules
in this process instead. The two differ after an edit, and if the program has assigned a global
under ``if __name__ == "__main__":``. So those files are inputs of the result.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from logging import Logger
from types import CodeType, FunctionType, ModuleType
from typing import Any

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.memoize.code.origins import is_user_code
from tiercluster.memoize.hidden_inputs import HiddenInput
from tiercluster.platforms.paths import os_path
from tiercluster.platforms.processes import environment_of

from . import workers
from .active_watches import Caller
from .file_changes import is_edited_since
from .job_wrappers import OLDER_PROCESSES
from .named_files import CallStrings
from .watching import Watch


class WorkerInputs:
    """The workers of one finished run. Creating this records their source files in the watch."""

    def __init__(self, watch: Watch, strings: CallStrings) -> None:
        self._watch = watch

        # Nothing reports the use of an interpreter that the program manages itself.
        if any(name.startswith("concurrent.interpreters") for name in strings.libraries):
            watch.has_workers = True
            workers.note_importing_worker(watch.began_ns)
            if not watch.exclusions.excludes_name(OLDER_PROCESSES):
                watch.receiving_workers.update(workers.live_interpreters())

        self._has_new_workers = workers.has_started_importing_worker(watch.began_ns)
        self._source_files: list[str] = []
        if self._has_new_workers or not all(map(workers.is_forked, watch.receiving_workers)):
            for file in _find_source_files(strings):
                if not watch.exclusions.excludes_path(os_path.abspath(file)):
                    self._source_files.append(file)
                    watch.record_read(file, Caller.USER)

    def find_hidden_inputs(self, is_input: Callable[[str], bool]) -> Iterator[HiddenInput]:
        """Yield the ways in which the workers may have differed from the result's inputs.

        Args:
            is_input: Tells whether the result depends on an environment variable.
        """
        began_ns = self._watch.began_ns
        server = workers.current_fork_server() if self._has_new_workers else None

        for file in self._source_files:
            if is_edited_since(file, began_ns):
                yield HiddenInput(
                    f"{file} was edited during the run, and its workers may have either version",
                    "Call the function again",
                )
            elif (
                server and file in server.source_files and is_edited_since(file, server.earliest_ns)
            ):
                yield HiddenInput(
                    f"its workers come from a fork server that is older than {file}",
                    "Restart the program",
                )

        receivers = list(self._watch.receiving_workers)
        environments = [workers.read_older_environment(worker, began_ns) for worker in receivers]
        if server is not None:
            environments.append(environment_of(server.pid))
        for environment in filter(None, environments):
            changed = {name for name, _value in environment.items() ^ os.environ.items()}
            for name in sorted(filter(is_input, changed)):
                yield HiddenInput(
                    f"its workers have the environment variable {name} from before it changed",
                    f"Set {name} before the program's first pool starts, or pass its value to the "
                    "workers as an argument",
                )


def _find_source_files(strings: CallStrings) -> list[str]:
    """Return the files that define the code and the globals which a worker may use."""
    # The cached function itself runs here. With no other code, the workers run only a library's.
    helpers = [code for code in strings.code_objects if code is not strings.function_code]
    if not helpers:
        return []

    helper_files = {code.co_filename for code in helpers}
    names = {name for code in helpers for name in _names_in(code)}
    return [
        file
        for file, namespace in sorted(workers.user_modules_by_file().items())
        if file in helper_files
        or _may_define(namespace, names)
        or is_edited_since(file, IMPORTED_AT_NS)  # Any module may supply a value on import.
    ]


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _may_define(namespace: Mapping[str, Any], names: set[str]) -> bool:
    """Return whether a module may be where one of these globals gets its value."""
    for name in names & namespace.keys():
        value = namespace[name]
        cls: type = type(value)
        if name.startswith("__") or issubclass(cls, ModuleType | Logger):
            continue
        if issubclass(cls, FunctionType | type):
            if is_user_code(value) and value.__module__ == namespace["__name__"]:
                return True
        elif not callable(value):
            return True
    return False
