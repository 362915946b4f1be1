"""Installs the audit hook and the wrappers that observe a cached function while it runs.

Python's audit hooks report files, listings and programs. They do not report a test for a file, the
building of a path, the reading of a variable or work that goes to another thread. So the functions
in `PATCHES` are wrapped while any run is in progress. The hook stays, because Python cannot remove
one.

docs/reference/footprint.md lists all this for users, and a test checks that list.

When Python ends, it sets our globals to None while other objects' ``__del__`` still run. So the
hook and the wrappers of `os` use no global before they have ruled that out.
"""

from __future__ import annotations

import genericpath
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures.thread import ThreadPoolExecutor
from functools import cache, partial
from importlib import util
from operator import itemgetter
from typing import Any, Final

from tiercluster.common.patching import Patch, Target
from tiercluster.common.threads import fork_lock
from tiercluster.memoize.code.lazy_imports import load_own_imports
from tiercluster.operations.steps import Compute, Procedure
from tiercluster.platforms.paths import NATIVE_TESTS
from tiercluster.platforms.portable import system
from tiercluster.values.classes import class_named

from . import events, executed_code, job_wrappers, path_wrappers, targets, template_context
from .active_watches import RUNNING, activate, deactivate
from .watching import Watch


def running(watch: Watch, step: Compute) -> Procedure[Any]:
    """Run the user's function while ``watch`` records its inputs, and return its result.

    This generator does not make the call itself. It yields ``step``, which describes the call, and
    is sent back the result.
    """
    try:
        try:
            _start_watching(watch)
            result = yield step
        finally:
            _stop_watching(watch)
    except BaseException:
        _stop_watching(watch)  # A KeyboardInterrupt may have cut the first attempt short.
        raise

    # An internal error in one of our hooks was held back, so as not to disturb the user's function.
    if watch.bug is not None:
        raise watch.bug
    return result


def _start_watching(watch: Watch) -> None:
    """Activate a watch, and install the hook and the wrappers unless they are in place."""
    _load_code_of_hooks()  # An import may wait for another thread, so it must not hold the lock.
    with fork_lock():
        _add_audit_hook()
        if RUNNING:
            _check_patches()
        activate(watch)
        executed_code.arm_for(watch)

        # Create the `LAZY_PATCHES` whose modules the program has imported by now.
        for module in _waiting_modules & sys.modules.keys():
            class_name, methods, wrap = LAZY_PATCHES[module]
            cls = class_named(f"{module}:{class_name}")
            if cls is not None:  # Another thread may still be importing the module.
                _waiting_modules.discard(module)
                _all_patches.extend(Patch(Target(cls, method), wrap) for method in methods)

        for patch in _all_patches:
            patch.apply()


def _stop_watching(watch: Watch) -> None:
    """Deactivate a watch, and remove the wrappers if it was the last one."""
    with fork_lock():
        if watch in RUNNING:
            _check_patches()
        deactivate(watch)
        if not RUNNING:
            _remove_patches()


_load_code_of_hooks = cache(load_own_imports)


def _remove_patches() -> None:
    for patch in _all_patches:
        patch.remove()


def _check_patches() -> None:
    """Mark all running watches as interrupted if other code has removed one of our wrappers.

    That happens when a mock of the same function, installed before our wrapper, is undone.
    """
    for patch in filter(Patch.is_undone, _all_patches):
        for watch in list(RUNNING):
            watch.interruption = f"a mock or patch of {patch} was removed"


def _end_inherited_runs() -> None:
    """Stop watching in the child of a fork, where the runs of the parent may never end."""
    for watch in list(RUNNING):
        watch.interruption = "the process forked"
        deactivate(watch)
    _remove_patches()


@cache
def _add_audit_hook() -> None:
    """Install the audit hook, once per process."""
    # The hook also runs while Python shuts down, when our globals may already be None. So it gets
    # what it needs from these local variables.
    running_watches = RUNNING
    handlers = events.HANDLERS
    is_finalizing = sys.is_finalizing

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if running_watches and event in handlers and not is_finalizing():
            events.on_audit_event(event, arguments)

    sys.addaudithook(audit)


# --- the wrappers ---------------------------------------------------------------------------------


class _WatchedStat:
    """A wrapper of `os.stat`, `os.lstat` or `os.access` that records tests for files.

    `os.path` and `pathlib` build on those functions, so the wrapper sees when a cached function
    depends on whether a file exists.

    Like the built-in function, it does not become a method in a class. It is pickled as that
    function and equals it, and so is found in `os.supports_fd` and the like.
    """

    def __init__(self, original: Callable[..., Any]) -> None:
        self._original = original
        self._is_finalizing = sys.is_finalizing

    def __call__(self, path: Any, *args: Any, **options: Any) -> Any:
        """Call the original function, and report whether it found the path."""
        if self._is_finalizing():
            return self._original(path, *args, **options)

        dir_fd = options.get("dir_fd")
        try:
            result = self._original(path, *args, **options)
        except FileNotFoundError, NotADirectoryError:
            events.on_stat(path, dir_fd, result=None)
            raise

        # `os.access` returns False instead of raising an error.
        events.on_stat(path, dir_fd, result=result or None)
        return result

    def __eq__(self, other: object) -> bool:
        return other is self or bool(self._original == other)

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> tuple[Any, ...]:
        # Unpickling takes the original function out of a list, and so yields that very object.
        return itemgetter(0), ([self._original],)


def _portable_test(test: Callable[..., bool]) -> Callable[..., bool]:
    """Replace a native test for a file by Python's portable one, which calls `os.stat`."""
    if test in NATIVE_TESTS:
        test = getattr(genericpath, NATIVE_TESTS[test])
    return partial(test)  # Like a built-in function, a partial does not become a method.


def _wrap_environ_getitem(get_item: Callable[[Any, str], str]) -> Callable[[Any, str], str]:
    """Wrap ``os.environ[name]``, on which `os.getenv` and ``os.environ.get`` also build."""
    is_finalizing = sys.is_finalizing

    def __getitem__(environ: Any, name: str) -> str:
        if not is_finalizing() and type(name) is str:
            events.on_variable_read(get_item, environ, name)
        return get_item(environ, name)

    return __getitem__


def _wrap_environ_iter(iterate: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    """Wrap the iteration over `os.environ`, with which each copy of the environment begins."""
    is_finalizing = sys.is_finalizing

    def __iter__(environ: Any) -> Iterator[Any]:
        if not is_finalizing():
            events.on_environment_iteration(iterate(environ))
        return iterate(environ)

    return __iter__


def _wrap_thread_start(start: Callable[[Any], None]) -> Callable[[Any], None]:
    def watched(thread: threading.Thread) -> None:
        events.on_thread_start(thread)
        start(thread)

    return watched


def _wrap_import_check(check: Callable[..., None]) -> Callable[..., None]:
    """Wrap the check of `import_module`'s arguments, since a loaded module raises no audit event.

    A wrapper of `import_module` itself would miss ``from importlib import import_module``.
    """

    def watched(name: str, package: str | None, level: int) -> None:
        check(name, package, level)
        absolute_name = util.resolve_name("." * level + name, package)
        events.on_audit_event("import", (absolute_name,))

    return watched


PATCHES: Final = (
    Patch(targets.STAT, _WatchedStat),
    Patch(targets.LSTAT, _WatchedStat),
    Patch(targets.ACCESS, _WatchedStat),
    Patch(targets.PATH_TO_TEXT, path_wrappers.wrap_conversion),
    Patch(targets.EXPAND_USER, path_wrappers.wrap_conversion),
    Patch(targets.JOIN, path_wrappers.wrap_join),
    Patch(targets.READ_VARIABLE, _wrap_environ_getitem),
    Patch(targets.LIST_VARIABLES, _wrap_environ_iter),
    Patch(targets.START_THREAD, _wrap_thread_start),
    Patch(Target(ThreadPoolExecutor, "submit"), job_wrappers.wrap_thread_executor),
    Patch(targets.QUEUE_PUT, job_wrappers.wrap_queue_put),
    Patch(targets.QUEUE_TAKE, job_wrappers.wrap_queue_take),
    Patch(targets.IMPORT_CHECK, _wrap_import_check),
    Patch(targets.IMPORT, path_wrappers.wrap_import),
    *(Patch(test, _portable_test) for test in targets.NATIVE_FILE_TESTS),
)

# The class, its methods and their wrapper, by module. Importing these modules would take too long,
# and no pool or template can exist before the program has imported its module.
LAZY_PATCHES: Final[dict[str, tuple[str, tuple[str, ...], Callable[[Any], Any]]]] = {
    "multiprocessing.pool": (
        "Pool",
        ("apply_async", "_map_async", "imap", "imap_unordered"),
        job_wrappers.wrap_pool_method,
    ),
    "multiprocessing.queues": ("Queue", ("put",), job_wrappers.wrap_send_to_process),
    "multiprocessing.connection": ("Connection", ("send",), job_wrappers.wrap_send_to_process),
    "concurrent.futures.process": (
        "ProcessPoolExecutor",
        ("submit",),
        job_wrappers.wrap_process_executor,
    ),
    "joblib.externals.loky.process_executor": (
        "ProcessPoolExecutor",
        ("submit",),
        job_wrappers.wrap_process_executor,
    ),
    "jinja2.runtime": ("Context", ("resolve_or_missing",), template_context.wrap_resolve),
}

_all_patches = list(PATCHES)
_waiting_modules = set(LAZY_PATCHES)

system.register_at_fork(after_in_child=_end_inherited_runs)
