"""Remembers the files that a library has found by itself, and may keep for later runs.

Django compiles a template once, and leaves its SQLite database open. Later runs open neither file,
but depend on both. A file whose path the library was given, as in ``read_csv(path)``, is not
remembered: a later run that needs the file has to name it again.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator
from inspect import getargvalues
from pathlib import PurePath
from traceback import walk_stack
from types import FrameType
from typing import Any, NamedTuple

from tiercluster.common.clock import IMPORTED_AT_NS
from tiercluster.common.file_stamps import stamp_of
from tiercluster.common.patterns import lazy_pattern
from tiercluster.memoize.code.libraries import library_version, may_use
from tiercluster.memoize.code.origins import globals_in, is_user_frame
from tiercluster.platforms.paths import os_path

from . import files
from .active_watches import Caller, innermost_watch
from .callers import CodeRole, role_of
from .file_changes import is_edited_since
from .named_files import CallStrings
from .watching import MAX_WATCHED, FileRead, Watch

# Code that uses only these parts of Django gets neither templates nor rows from it.
_DJANGO_UTILITIES = ("django.utils", "django.conf")
# A path with a hash in it is an entry of a library's cache on disk, which serves only one input.
_HASH = lazy_pattern(r"[0-9a-f]{32}")


class _KeptFile(NamedTuple):
    """A file that a library has opened, or has tried to.

    Attributes:
        read: The latest time that it was opened, with an absolute name.
        users: The libraries that may keep it, and the code of the user's functions that called one.
        first_run_ns: The start of the run that opened it first.
    """

    read: FileRead
    users: frozenset[Hashable]
    first_run_ns: int


_kept: dict[str, _KeptFile] = {}  # by path


# --- while a function runs ------------------------------------------------------------------------


def remember(frame: FrameType, file_name: str, caller: Caller, watch: Watch) -> None:
    """Remember a file that a run has just opened or looked for, if a library found it by itself.

    This cannot wait for the end of the run, since the library keeps the file even if the run fails.
    """
    if caller is Caller.USER or watch is not innermost_watch():
        return
    if _is_software(os_path.abspath(file_name), watch):
        return
    is_cache_entry = _HASH().search(os_path.relpath(file_name, watch.directory))
    if is_cache_entry:
        return

    path = os_path.realpath(file_name)
    read = watch.read.get(path) or FileRead(os_path.abspath(file_name), None, caller)
    earlier = _kept.get(path)
    if earlier is None and len(_kept) > MAX_WATCHED:
        return
    users = _find_users(frame, os_path.abspath(file_name))
    if not users:
        return

    read = read._replace(name=watch.absolute(read.name))
    if earlier is None:
        _kept[path] = _KeptFile(read, users, watch.began_ns)
    else:
        _kept[path] = earlier._replace(read=read, users=users | earlier.users)


def _is_software(path: str, watch: Watch) -> bool:
    is_installed = files.is_system_path(path) or files.is_library_path(path, watch.directory)
    return is_installed and not files.is_settings_file(path)


def _find_users(frame: FrameType, path: str) -> frozenset[Hashable]:
    """Return the libraries and the user's function whose later calls may need a file unseen."""
    # Find the frame at which each library was entered, from the innermost library outwards.
    entries: dict[str, FrameType] = {}
    users = set[Hashable]()
    for outer, _ in walk_stack(frame):
        role = role_of(outer.f_code.co_filename)
        if role is CodeRole.TIERCLUSTER:
            break
        if is_user_frame(outer):
            users.add(outer.f_code)
            break
        if role is CodeRole.USER_OR_LIBRARY:
            entries[str(outer.f_globals.get("__name__")).partition(".")[0]] = outer

    finders = [library for library, entry in entries.items() if not _was_given(entry, path)]
    if not finders:
        return frozenset()

    # Flask gets its templates from Jinja. But tqdm keeps nothing of a query that it iterates over.
    keeper = finders[0]
    distributions = library_version(keeper).distributions.split()
    for library in finders:
        builds_on_keeper = any(may_use(library, name) for name in distributions)
        if library == keeper or builds_on_keeper or not distributions:
            users.add(library)
    return frozenset(users)


def _was_given(frame: FrameType, path: str) -> bool:
    """Return whether a function has an argument that names a file, or a folder above that file."""
    parameters = getargvalues(frame)
    arguments: list[Any] = []
    for parameter in (*parameters.args, parameters.varargs, parameters.keywords):
        value: Any = parameters.locals.get(parameter or "")
        if type(value) is dict:
            arguments += value.values()
        else:
            arguments += value if type(value) in (list, tuple) else [value]

    for argument in arguments:
        if type(argument) is str or issubclass(type(argument), PurePath):
            given = os_path.abspath(os_path.expanduser(os.fspath(argument)))
            if path == given or (path.startswith(f"{given}/") and files.is_specific_path(given)):
                return True
    return False


# --- after the run --------------------------------------------------------------------------------


def record_kept_files(watch: Watch, strings: CallStrings) -> dict[str, str]:
    """Record as read the files that the libraries of a finished run may have kept from before.

    Returns:
        The names of those that have changed since they were loaded, by path.
    """
    users = {*strings.packages, *strings.code_objects}
    if "django" in users and _uses_only_utilities_of_django(strings):
        users.discard("django")

    kept = {path: file.read for path, file in list(_kept.items()) if file.users & users}
    outdated = {path: read.name for path, read in kept.items() if _is_outdated(path, read)}

    # No run has seen what a web framework has loaded for an uncached view, so ask the framework.
    held_files: list[_HeldFile] = []
    if "django" in users:
        held_files += _django_databases()
        held_files += _django_templates()
    if "flask" in users:
        held_files += _flask_templates()
    if any("gettext" in name for name in strings.libraries):
        catalogs = _loaded("gettext", "_translations") or ()
        held_files += [_HeldFile(path) for _class, path in list(catalogs)]

    for held in held_files:
        path = os_path.realpath(held.name)
        kept[path] = FileRead(held.name, None, Caller.LIBRARY, held.is_database)
        if is_edited_since(path, IMPORTED_AT_NS) and not held.is_current():
            outdated[path] = held.name

    for path, read in kept.items():
        if path in watch.read or path in watch.written or _is_software(read.name, watch):
            outdated.pop(path, None)
        elif not read.is_database:
            watch.record_earlier_read(read.name, Caller.LIBRARY)
        elif not is_edited_since(path, watch.began_ns):  # or the library keeps its state there
            watch.record_read(read.name, Caller.LIBRARY, is_database=True)
    return outdated


def forget_new_files(watch: Watch, is_worth_keeping: Callable[[str, str], bool]) -> None:
    """Forget the files that a run was the first to open, unless their path and name pass a test."""
    for path, file in list(_kept.items()):
        if file.first_run_ns == watch.began_ns and not is_worth_keeping(path, file.read.name):
            _kept.pop(path, None)


def _uses_only_utilities_of_django(strings: CallStrings) -> bool:
    # A name is either a module's, or that of something in a module.
    parents = (name.rpartition(".")[0] for name in strings.libraries)
    modules = sys.modules.keys() & {*strings.libraries, *parents}
    parts = [module for module in modules if module.startswith("django.")]
    return bool(parts) and all(part.startswith(_DJANGO_UTILITIES) for part in parts)


def _is_outdated(path: str, read: FileRead) -> bool:
    status = files.status_of(path)
    if read.is_database or read.status is None or status is None:
        return False  # A connection sees changes, and a library looks again for a missing file.
    return stamp_of(status) != stamp_of(read.status)


# --- what the web frameworks hold -----------------------------------------------------------------


class _HeldFile(NamedTuple):
    """A file in a framework's own cache. ``is_current`` compares the two."""

    name: str
    is_current: Callable[[], bool] = lambda: True
    is_database: bool = False


def _loaded(module: str, name: str) -> Any:
    return globals_in(sys.modules.get(module)).get(name)


def _django_databases() -> Iterator[_HeldFile]:
    connections = _loaded("django.db", "connections")
    if connections is None or "settings" not in vars(connections):  # No connection was made.
        return
    # Each thread has its own connections, so the settings have to stand for them.
    for database in connections.settings.values():
        if "sqlite" in database["ENGINE"] and os_path.isfile(database["NAME"]):
            yield _HeldFile(os.fspath(database["NAME"]), is_database=True)


def _django_templates() -> Iterator[_HeldFile]:
    handler = _loaded("django.template", "engines")
    for backend in list(getattr(handler, "_engines", {}).values()):
        yield from _jinja_templates(getattr(backend, "env", None))

        engine = getattr(backend, "engine", backend)
        for loader in vars(engine).get("template_loaders", ()):
            templates = list(getattr(loader, "get_template_cache", {}).values())
            yield from (_django_template(each) for each in templates if hasattr(each, "origin"))


def _django_template(template: Any) -> _HeldFile:
    origin = template.origin
    return _HeldFile(origin.name, lambda: origin.loader.get_contents(origin) == template.source)


def _flask_templates() -> Iterable[_HeldFile]:
    app = _loaded("flask", "current_app")  # a proxy, which is false outside of a context
    return _jinja_templates(vars(app).get("jinja_env")) if app else ()


def _jinja_templates(environment: Any) -> Iterator[_HeldFile]:
    cache = getattr(environment, "cache", None) or {}
    for template in list(cache.values()):
        yield _jinja_template(template)


def _jinja_template(template: Any) -> _HeldFile:
    return _HeldFile(template.filename or "", lambda: template.is_up_to_date)
