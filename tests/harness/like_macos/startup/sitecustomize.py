"""Makes this process differ as it would on macOS. Python imports this module when it starts.

Libraries must go on using their parts for Linux. So only our own code sees another `sys.platform`,
and misses /proc.
"""

from __future__ import annotations

import _signal
import _socket
import errno
import fcntl
import mmap
import os
import resource
import select
import sys
import time
from collections.abc import Callable
from functools import wraps
from sys import _getframe
from types import FrameType, ModuleType
from typing import Any

OUR_PACKAGES = ("tiercluster", "tests")
MISSING_NAMES = {
    os: "fdatasync posix_fallocate posix_fadvise copy_file_range splice pipe2 eventfd memfd_create "
    "pidfd_open waitid getrandom getxattr setxattr listxattr sched_getaffinity sched_setaffinity "
    "sched_setscheduler O_TMPFILE O_PATH O_DIRECT O_NOATIME RWF_NOWAIT",
    _socket: "MSG_MORE MSG_NOSIGNAL SO_PEERCRED TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK "
    "TCP_USER_TIMEOUT",
    _signal: "sigtimedwait sigwaitinfo",
    fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ",
    mmap: "MADV_HUGEPAGE MAP_POPULATE",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll POLLRDHUP",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
MISSING_C_FUNCTIONS = ("mallopt", "malloc_trim", "prctl", "sync_file_range", "unshare")
MISSING_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/full/")
F_FULLFSYNC = 51
SO_NOSIGPIPE = 0x1022
MAX_SOCKET_PATH_BYTES = 103
SOCKET_PAIR_BYTES = 8192


def as_part_of_python[F: Callable[..., Any]](function: F) -> F:
    """Move a replacement into the standard library, as far as cached functions can tell.

    They look at the stack to learn who has used a file, and would take this module for user code.
    """
    function.__code__ = function.__code__.replace(co_filename="<frozen like_macos>")
    return function


def imitate() -> None:
    remove_names()
    add_full_sync()
    replace_sockets()
    spawn_by_default()  # this imports `socket`, which must find the replacements
    os.stat = with_missing_paths(os.stat)
    os.readlink = with_missing_paths(os.readlink)
    sys.addaudithook(audit)
    sys.__class__ = System
    # In code that has run often, Python would take the name from the dict, and skip the property.
    sys.platform = vars(sys).pop("platform")


def remove_names() -> None:
    for module, names in MISSING_NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
    os.process_cpu_count = os.cpu_count  # Linux's version needs `sched_getaffinity`


def spawn_by_default() -> None:
    from multiprocessing import context

    # After `set_start_method`, the program could no longer choose another.
    context._default_context._default_context = context.SpawnContext()  # noqa: SLF001


@as_part_of_python
def audit(event: str, arguments: tuple[Any, ...]) -> None:
    match event:
        case "open" | "os.listdir" | "os.scandir":
            check_path(arguments[0])
        case "socket.bind":
            check_address(arguments[1])
        case "ctypes.dlsym" if arguments[1] in MISSING_C_FUNCTIONS:
            raise AttributeError(arguments[1])
        case "subprocess.Popen" if {"-S", "tiercluster.node.cold"} <= set(arguments[1]):
            arguments[1].remove("-S")  # or the disk process would not import this module


def package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


class System(ModuleType):
    """The module `sys`, whose platform depends on who asks."""

    __module__ = "builtins"  # or cached functions would take `sys` for an object of the user's

    def __new__(cls, name: str) -> ModuleType:
        return ModuleType(name)  # importlib makes every module with `type(sys)`

    @property
    def platform(self) -> str:
        actual = vars(self)["actual_platform"]
        is_our_code = package_of(_getframe(1)) in OUR_PACKAGES
        return "darwin" if actual == "linux" and is_our_code else actual

    @platform.setter
    def platform(self, name: str) -> None:
        vars(self)["actual_platform"] = name


# --- files ----------------------------------------------------------------------------------------


def add_full_sync() -> None:
    real_control = fcntl.fcntl
    real_sync = os.fsync

    @as_part_of_python
    def control(file: Any, command: int, *arguments: Any) -> Any:
        if command == F_FULLFSYNC:
            return real_sync(file)
        return real_control(file, command, *arguments)

    fcntl.F_FULLFSYNC = F_FULLFSYNC
    fcntl.fcntl = control


@as_part_of_python
def check_path(path: object) -> None:
    """Raise FileNotFoundError if our code asks for a path that only Linux has."""
    if not isinstance(path, str | os.PathLike) or not f"{path}/".startswith(MISSING_PATHS):
        return
    caller = _getframe(2)
    while caller.f_back and package_of(caller) in sys.stdlib_module_names:
        caller = caller.f_back
    if package_of(caller) in OUR_PACKAGES:
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path))


def with_missing_paths(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add `check_path` to a function that has no audit event."""

    @wraps(function)
    @as_part_of_python
    def checked(path: Any, **options: Any) -> Any:
        check_path(path)
        return function(path, **options)

    for functions in os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks:
        if function in functions:
            functions.add(checked)
    return checked


# --- sockets --------------------------------------------------------------------------------------


class Socket(_socket.socket):
    """A socket that ignores MSG_DONTWAIT in sends, as `sosendcheck` in macOS's kernel does."""

    __slots__ = ()

    def send(self, data: Any, flags: int = 0) -> int:
        return super().send(data, flags & ~_socket.MSG_DONTWAIT)

    def sendmsg(self, buffers: Any, ancillary: Any = (), flags: int = 0, *address: Any) -> int:
        return super().sendmsg(buffers, ancillary, flags & ~_socket.MSG_DONTWAIT, *address)

    def setsockopt(self, level: int, option: int, *value: Any) -> None:
        if option != SO_NOSIGPIPE:
            super().setsockopt(level, option, *value)


def replace_sockets() -> None:
    real_pair = _socket.socketpair

    def small_pair(*arguments: int) -> tuple[Socket, ...]:
        ends = tuple(Socket(fileno=end.detach()) for end in real_pair(*arguments))
        for end in ends:  # Linux doubles the size
            end.setsockopt(_socket.SOL_SOCKET, _socket.SO_SNDBUF, SOCKET_PAIR_BYTES // 2)
        return ends

    _socket.socket = Socket
    _socket.socketpair = small_pair


def check_address(address: object) -> None:
    """Raise OSError if macOS cannot bind a socket to this address."""
    match address:
        case (str(host), _) if host.startswith("127.") and host != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        case str(path) if path.startswith("\0") or len(os.fsencode(path)) > MAX_SOCKET_PATH_BYTES:
            raise OSError("AF_UNIX path is abstract, or too long")


if __name__ == "sitecustomize" and sys.platform == "linux":
    __file__ = os.__file__  # for the same reason as `as_part_of_python`
    imitate()
