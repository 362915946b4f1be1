"""The audit hook and the wrappers through which `watching` learns what a run does."""

from __future__ import annotations

import copy
import ctypes
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache, partial, update_wrapper, wraps
from typing import Any
from weakref import ref

from tiercluster.memoize.hashing.clients import note_received
from tiercluster.platforms.paths import route_tests_through_stat

from . import watching
from .watching import (
    Reader,
    Watch,
    _deferring_bugs,
    _in_context,
    _innermost,
    _of_threads,
    _reader_at,
    _run_job,
    _watched_by,
    _watches,
)

_METH_NOARGS = 4


@contextmanager
def running(watch: Watch) -> Iterator[None]:
    _install()
    if "http.cookiejar" in sys.modules:
        _watch_cookies(getattr(sys.modules["http.cookiejar"], "CookieJar", None))
    watch.is_running = True
    try:
        with _watched_by((watch, *_watches())):
            yield
    finally:
        watch.is_running = False
    if watch.bug is not None:
        raise watch.bug


def _audit_hook() -> Callable[[str, tuple[Any, ...]], None]:
    """Build the audit hook that records the files and other inputs of running cached functions.

    When Python ends, it sets our globals to None while other objects' ``__del__`` still run. So the
    hook and the wrappers of ``os.environ`` use no global before they have ruled that out.
    """
    handlers = watching.HANDLERS
    is_finalizing = sys.is_finalizing

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event in handlers and not is_finalizing() and _watches():
            # An error here would fail the user's own call. A path may be a descriptor, or invalid.
            with _deferring_bugs(), suppress(TypeError, ValueError, OSError):
                handlers[event](sys._getframe(1), *arguments)

    return audit


def _unaudited_id() -> Any:
    """Return `id` without its audit event: CPython's function behind it, as a method of `object`.

    `copy.deepcopy` calls `id` so often that any audit hook, even an empty one, doubles its time.
    """
    api = ctypes.PyDLL("python", handle=ctypes.pythonapi._handle)  # with prototypes of its own
    api.PyDescr_NewMethod.restype = ctypes.py_object
    address_of = ctypes.cast(api.PyLong_FromVoidPtr, ctypes.c_void_p)
    definition = _MethodDef(b"id", address_of, _METH_NOARGS)
    api.Py_IncRef(ctypes.py_object(definition))  # the method points to it, even while Python ends
    return api.PyDescr_NewMethod(ctypes.py_object(object), ctypes.byref(definition))


class _MethodDef(ctypes.Structure):
    """``PyMethodDef`` of CPython's stable ABI."""

    _fields_ = (
        ("name", ctypes.c_char_p),
        ("function", ctypes.c_void_p),
        ("flags", ctypes.c_int),
        ("doc", ctypes.c_char_p),
    )


# --- what raises no event -------------------------------------------------------------------------


class _WatchedLookup:
    """A wrapper of `os.stat`, `os.lstat` or `os.access` that records tests for files.

    `os.path` and `pathlib` build on those functions, so the wrapper sees when a cached function
    depends on whether a file exists.

    Like the built-in function, it does not become a method in a class, and is pickled by name. It
    equals that function, and so is found in `os.supports_fd` and the like.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._look_up = getattr(os, name)
        self._is_finalizing = sys.is_finalizing
        self._in_context = _in_context.get
        self._of_threads = _of_threads
        update_wrapper(self, self._look_up, updated=())
        self.__module__ = "os"

    def __call__(self, path: Any, *args: Any, **options: Any) -> Any:
        try:
            found = self._look_up(path, *args, **options)
        except (FileNotFoundError, NotADirectoryError):
            self._note(path, options, found=None)
            raise
        if found is False:  # as from `os.access`
            self._note(path, options, found=None)
        elif self._in_context() or self._of_threads:
            self._note(path, options, found)
        return found

    def _note(self, path: Any, options: dict[str, Any], found: object) -> None:
        if not self._is_finalizing() and _watches() and (frame := sys._getframe(1).f_back):
            with _deferring_bugs(), suppress(TypeError, ValueError, OSError):  # as for audits
                watching.on_lookup(frame, path, options.get("dir_fd"), found)

    def __eq__(self, other: object) -> bool:
        return other is self or bool(self._look_up == other)

    def __hash__(self) -> int:
        return hash(self._look_up)

    def __reduce__(self) -> str:
        return self._name


@cache
def _watch_cookies(jar_class: Any) -> None:
    """Patch `CookieJar` to record the cookies that arrive while a cached function runs.

    ``jar_class`` is None while its module is still being imported, and then nothing is patched.
    """
    if jar_class is None:
        return
    make = jar_class.make_cookies

    @wraps(make)
    def make_cookies(jar: Any, response: Any, request: Any) -> Any:
        cookies = make(jar, response, request)
        if _watches():
            with _deferring_bugs():
                note_received(jar, cookies, [watch.function for watch in _watches()])
        return cookies

    jar_class.make_cookies = make_cookies


def _watching_variable(get: Callable[[Any, str], str]) -> Callable[[Any, str], str]:
    is_finalizing = sys.is_finalizing

    @wraps(get)
    def __getitem__(environ: Any, name: str) -> str:
        if not is_finalizing() and type(name) is str and (watch := _innermost()):
            settled = watch.settled.get(name, 0)
            if settled < Reader.USER and (caller := sys._getframe().f_back):
                try:
                    if reader := _reader_at(caller, settled):
                        value = None
                        with suppress(KeyError):
                            value = get(environ, name)
                        watch.settled[name] = watching.on_variable(caller, name, value, reader)
                except Exception:  # entering the context for each read would double its cost
                    with _deferring_bugs():
                        raise
        return get(environ, name)

    return __getitem__


def _watching_copy(iterate: Callable[[Any], Iterator[Any]]) -> Callable[[Any], Iterator[Any]]:
    is_finalizing = sys.is_finalizing

    @wraps(iterate)
    def __iter__(environ: Any) -> Iterator[Any]:
        if not is_finalizing() and _watches():
            with _deferring_bugs():
                if reader := _reader_at(sys._getframe().f_back):
                    for watch in _watches():
                        watch.note_iteration(iterate(environ), reader)
        return iterate(environ)

    return __iter__


def _watching_thread(start: Callable[[Any], None]) -> Callable[[Any], None]:
    """Wrap `Thread.start` so that a new thread inherits the active watches.

    A `Watch` records the files and variables that one running cached function uses.

    A pool's thread does not, since it may go on to work for other runs. Each of its jobs carries
    its own watches.
    """

    @wraps(start)
    def watched(thread: threading.Thread) -> None:
        if watches := tuple(_watches()):
            starter = sys._getframe().f_back
            if not starter or starter.f_globals.get("__name__") != ThreadPoolExecutor.__module__:
                with _deferring_bugs():
                    _of_threads[thread] = tuple(map(ref, watches))
        start(thread)

    return watched


def _watching_job(submit: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(submit)
    def watched(pool: Any, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if watches := tuple(_watches()):
            fn = partial(_run_job, watches, fn)
        return submit(pool, fn, *args, **kwargs)

    return watched


@cache
def _install() -> None:
    """Install the audit hook and the wrappers, once in a process.

    Two threads may both get here. Each event is then noted twice, which changes nothing.
    """
    sys.addaudithook(_audit_hook())
    with suppress(AttributeError):  # an embedded Python may not export its functions
        vars(copy)["id"] = _unaudited_id()
    for name in ("stat", "lstat", "access"):
        setattr(os, name, _WatchedLookup(name))
    environ: Any = os._Environ
    environ.__getitem__ = _watching_variable(environ.__getitem__)
    environ.__iter__ = _watching_copy(environ.__iter__)
    threads: Any = threading.Thread
    threads.start = _watching_thread(threads.start)
    pools: Any = ThreadPoolExecutor
    pools.submit = _watching_job(pools.submit)


route_tests_through_stat()  # before any key is made, since these functions may be globals in it
