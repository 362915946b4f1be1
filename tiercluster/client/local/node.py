"""A client's hold on a local node: it joins the one that serves, or starts one.

`cluster/local_directory.py` describes the files, and `node/workers/local.py` is the other side.
Nothing here waits for a lock, so threads, tasks, signal handlers and forks may all use it at once.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import subprocess
import time
import weakref
from collections.abc import Hashable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from socket import gethostname
from typing import Any, Self

import zmq

from tiercluster.calls.gate import Gate
from tiercluster.cluster.local_directory import (
    NODE_ID,
    SPARE_PARENT,
    START_S,
    LocalDirectory,
    LockFile,
    Serving,
    default_parent,
)
from tiercluster.cluster.protocol.messages import Kind, Sync
from tiercluster.cluster.session.members import ChangingSeeds
from tiercluster.cluster.session.operations import NodeOp
from tiercluster.cluster.session.session import ClientClosed, Pool
from tiercluster.common.clock import awake_time
from tiercluster.common.codec import PROTOCOL
from tiercluster.common.interpreter import python_command, python_environment
from tiercluster.common.units import exact_size, size_argument
from tiercluster.errors import DeadlineExceeded, ProtocolError, TierclusterError, Unavailable
from tiercluster.platforms import file_locks
from tiercluster.platforms.proc import this_network
from tiercluster.store.steps import Pause, Procedure, Step, run

Size = int | str | None

LINGER_S = 10.0
MAX_LINGER_S = 86_400.0
SYNC_S = 10.0  # the longest wait for the node's disk, at a close and at exit
POLL_S = 0.02
FAILED_S = 2.0  # after a start has failed, callers get its error instead of another start
MAX_STARTS = 3  # in one call, of nodes that end without a word
SILENT = "it exited without an error message; check for a full disk or low memory"

# It forks, so that the node is no child of the program: nothing waits for it or kills it as such.
# Most of a start is imports. They leave no garbage to collect, and structlog would load rich, which
# it uses only for terminals.
BOOT = """\
import gc, os, sys
if os.fork(): os._exit(0)
gc.disable()
sys.modules["rich"] = None
from tiercluster.node.workers.local import main
sys.exit(main(*sys.argv[1:]))
"""

_log = logging.getLogger("tiercluster")
_joined: weakref.WeakSet[LocalNode] = weakref.WeakSet()
_without_linger: set[Path] = set()
# By directory, the clients that may have written. A key outlasts those collected without a close.
_unsynced: dict[Path, weakref.WeakSet[LocalNode]] = {}


class LocalNode(ChangingSeeds):
    """Keeps the node alive from `join` until it is closed or collected. ``sizes``: bytes, of the
    tiers for which the caller has given any. ``gate``: that of its client."""

    def __init__(self, parent: Path, sizes: Mapping[str, int], linger_s: float) -> None:
        self.directory = LocalDirectory(parent)
        self._sizes, self._linger_s = sizes, linger_s
        self.gate = Gate()
        self._users: LockFile | None = None
        self._serving: LockFile | None = None
        self._is_closed = self._has_workers = False

    @classmethod
    def of(
        cls,
        directory: str | os.PathLike[str] | None = None,
        linger: float = LINGER_S,
        **sizes: Size,
    ) -> Self:
        """From the arguments of `tiercluster.local`; ValueError or TypeError if one is wrong."""
        if not isinstance(linger, int | float) or not 0 <= linger <= MAX_LINGER_S:
            raise ValueError(f"linger must be from 0 to {MAX_LINGER_S:g} s, not {linger!r}")
        if directory is not None and not os.fspath(directory):
            raise ValueError("the directory is an empty string: pass a path or None")
        given = {
            tier: size_argument(tier, size) for tier, size in sizes.items() if size is not None
        }
        parent = os.path.expanduser(directory or default_parent(_warn_of_fallback))
        return cls(Path(os.path.realpath(parent)), given, float(linger))

    def __reduce__(self) -> tuple[Any, ...]:
        return LocalNode, (self.directory.parent, self._sizes, self._linger_s), [gethostname()]

    def __setstate__(self, state: list[str]) -> None:
        if (origin := state[0]) != gethostname():
            _warn_of_other_machine(self.directory.parent, origin)

    @property
    def settings(self) -> Hashable:
        return self.directory.parent, frozenset(self._sizes.items()), self._linger_s

    def prepare(self) -> None:
        """Make the directory and the keys; Unavailable if the place cannot be used."""
        with self._on_disk():
            foreign = self.directory.foreign_cache()
            self.directory.prepare()
        if foreign:
            _log.warning("local() begins with an empty cache: %s", foreign)

    def __iter__(self) -> Iterator[str]:
        """The address is read each time: every node has another port, and the threads of a client
        must find the node that another process has started."""
        last = None
        with suppress(OSError, Unavailable), self.directory.opened() as directory:
            last = directory.last_serving()
        return iter([last[1].address] if last else [])

    @property
    def is_joined(self) -> bool:
        """Whether the node that was joined last still serves. Takes one system call."""
        serving = self._serving
        try:
            return serving is not None and not serving.take(file_locks.SHARED)
        except OSError:  # the program has closed our file
            return False

    # --- joining --------------------------------------------------------------------------------

    def join(self, timeout_s: float = START_S) -> Procedure[None]:
        """Wait until a node serves; DeadlineExceeded after ``timeout_s`` of `awake_time`.
        Unavailable if none can start or it cannot be reached, ProtocolError if it is of a version
        that this one cannot talk to."""
        until = awake_time() + timeout_s
        self._check_open()
        self.prepare()  # the directory may have been removed
        with self._on_disk(), self.directory.opened() as directory:
            file, serving = yield from self._find(directory, until)
            if self._objection(serving) or self._other_sizes(serving):
                self.leave()
                yield from _end_if_unused(self.directory, until)
                file, serving = yield from self._find(directory, until)
        if (error := self._objection(serving)) is not None:
            self.leave()
            raise error
        if other := self._other_sizes(serving):
            _warn_of_sizes(self.directory.parent, serving.pid, other)
        self._serving = file
        if self._is_closed:  # meanwhile, by another thread
            self.leave()

    def revive(self, timeout_s: float) -> Procedure[None]:
        if not self.is_joined:
            yield from self.join(timeout_s)

    def _find(self, directory: LocalDirectory, until: float) -> Procedure[tuple[LockFile, Serving]]:
        # A node stops for want of clients only while it has the lock of `users` to itself, and it
        # unlocks `serving` before it gives that up. So one that serves after `_enter` stays.
        while not self._enter(directory):
            yield from self._pause(until)
        starts = 0
        while (found := _find_serving(directory)) is None:
            starts += self._start(directory, starts)
            yield from self._pause(until)
        return found

    def _enter(self, directory: LocalDirectory) -> bool:
        """Become one of the clients; False if that must be tried again."""
        users = LockFile(directory.users)
        if not users.take(file_locks.SHARED):
            return False
        users.write(_linger_text(self._linger_s))
        self._users = users
        _joined.add(self)
        if not self._linger_s:
            _without_linger.add(self.directory.parent)
        return True

    def _start(self, directory: LocalDirectory, earlier: int) -> bool:
        """Start a node, unless somebody has. Unavailable if one has just failed to start, or too
        many ``earlier`` ones have."""
        starting = LockFile(directory.starting)
        try:
            if not starting.take(file_locks.EXCLUSIVE):
                return False
            if _find_serving(directory) is not None:  # it became ready a moment ago
                starting.release()
                return False
            if why := _recent_failure(starting) or (SILENT if earlier >= MAX_STARTS else ""):
                starting.release()
                raise Unavailable(f"the local node of {self.directory.parent} cannot start: {why}")
            starting.write("")
            self._spawn(starting)
        finally:
            starting.close()
        return True

    def _spawn(self, starting: LockFile) -> None:
        """The node inherits the lock of ``starting`` as its stderr. It gets a session of its own,
        so that neither ctrl-c nor the end of this terminal reaches it."""
        subprocess.run(
            python_command("-c", BOOT, str(self.directory.parent), json.dumps(self._sizes)),
            env=python_environment(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=starting.descriptor,
            cwd="/",
            start_new_session=True,
            umask=0o077,
            check=False,
        )

    def _pause(self, until: float) -> Procedure[None]:
        if awake_time() >= until:
            raise DeadlineExceeded(
                f"the local node of {self.directory.parent} has not started yet; see "
                f"{self.directory.log}"
            )
        yield Pause(POLL_S)
        self._check_open()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ClientClosed("the client is closed")

    def _other_sizes(self, serving: Serving) -> str:
        """The node's sizes, where they differ from those that were asked for."""
        other = [(t, size) for t, size in serving.sizes.items() if self._sizes.get(t, size) != size]
        return ", ".join(f"{tier}={exact_size(size)}" for tier, size in other)

    def _objection(self, serving: Serving) -> TierclusterError | None:
        whose = f"{self.directory.parent} is in use by a local node"
        if serving.protocol != PROTOCOL:
            return ProtocolError(
                f"{whose} of tiercluster {serving.version} (process {serving.pid}), which is "
                "incompatible with this version: stop the programs that use it, or choose "
                "another directory"
            )
        if serving.network and this_network() not in ("", serving.network):
            return Unavailable(
                f"{whose} on another machine or in another container ({serving.host}): give each "
                "a separate directory, or run a cluster"
            )
        return None

    # --- leaving --------------------------------------------------------------------------------

    @property
    def needs_sync(self) -> bool:
        return self in _unsynced.get(self.directory.parent, ())

    def note_write(self) -> None:
        """The node writes new keys behind, and a container kills it when the program ends. So
        `sync` is due at the client's close, or else at exit."""
        if not self.needs_sync:
            _unsynced.setdefault(self.directory.parent, weakref.WeakSet()).add(self)

    def note_worker(self) -> None:
        """Another process gets this client. It may write, and end without its exit handlers, as the
        workers of ``multiprocessing`` do."""
        if self._serving is not None:
            self._has_workers = True
            self.note_write()

    def sync(self, stays_open: bool = False) -> None:
        """Wait until what the node has accepted is durable, if one serves. A failure is logged.
        ``stays_open``: other copies of the client go on using this object.

        It has a connection of its own: at exit, the client or its event loop may be gone. A node
        that has just made a call wait in vain is not waited for again."""
        if any(one.gate.is_shut for one in _unsynced.get(self.directory.parent, ())):
            return
        for other in _unsynced.pop(self.directory.parent, ()):
            if other is not self or (stays_open and self._has_workers):  # workers may write later
                other.note_write()
        serving = None
        with suppress(OSError, Unavailable), self.directory.opened() as directory:
            serving = _find_serving(directory)
        if serving is None:
            return
        try:
            with closing(Pool(self, self.directory.client_keys())) as pool:
                pool.call(NodeOp(Kind.SYNC, NODE_ID, Sync()), SYNC_S)
        except (TierclusterError, OSError, ValueError, zmq.ZMQError) as error:
            _log.warning(
                "the newest values in %s may not be on disk yet: %s", self.directory.parent, error
            )

    def leave(self) -> None:
        """Stop being a client, until the next `join`. The children of forks remain clients."""
        users, self._users, self._serving = self._users, None, None
        if users is not None:
            users.close()

    def close(self) -> Procedure[None]:
        """Leave for good. Without a linger, the last client waits until the node has ended."""
        self._is_closed, was_client = True, self._users is not None
        self.leave()
        if was_client and not self._linger_s:
            yield from _end_if_unused(self.directory, awake_time() + START_S)

    @contextmanager
    def _on_disk(self) -> Iterator[None]:
        try:
            yield
        except TierclusterError:  # some are OSErrors
            raise
        except OSError as error:
            raise Unavailable(
                f"cannot run a local node in {self.directory.parent}: {error}"
            ) from None


def _find_serving(directory: LocalDirectory) -> tuple[LockFile, Serving] | None:
    last = directory.last_serving()
    return last if last is not None and last[0].is_held else None


def _recent_failure(starting: LockFile) -> str:
    is_recent = abs(time.time() - starting.stat().st_mtime) < FAILED_S
    return starting.read().strip().rpartition("\n")[2] if is_recent else ""


def _end_if_unused(named: LocalDirectory, until: float) -> Procedure[None]:
    """Cut the node's linger short, and wait until it has ended or has a client."""
    # If the directory was removed or replaced, that ends the node, too.
    with suppress(OSError, Unavailable), named.opened() as directory:
        existing = partial(LockFile, flags=os.O_RDWR)  # a new file would make its removal fail
        users, locks = existing(directory.users), (directory.starting, directory.running)
        while awake_time() < until and any(existing(path).is_held for path in locks):
            with directory.unused(users) as is_unused:
                if is_unused:
                    users.write(_linger_text(0.0))
                elif is_unused is not None:
                    return
            yield Pause(POLL_S)


def _linger_text(seconds: float) -> str:
    """Always of one length, as clients write it at the same time."""
    return f"{seconds:9.3f}\n"


@lru_cache(maxsize=16)  # once in each process
def _warn_of_fallback(why: str) -> None:
    _log.warning(
        "%s, so local() keeps its cache in %s; to choose the place, pass a directory or set "
        "XDG_CACHE_HOME",
        why,
        SPARE_PARENT,
    )


@lru_cache(maxsize=16)  # once for each node: workers unpickle a client with every task
def _warn_of_sizes(parent: Path, pid: int, sizes: str) -> None:
    _log.warning(
        "the local node of %s has other clients, so it keeps %s; new sizes take effect once no "
        "other client is using it",
        parent,
        sizes,
    )


@lru_cache(maxsize=16)  # likewise
def _warn_of_other_machine(parent: Path, origin: str) -> None:
    _log.warning(
        "a local() client of %s has arrived on %s, where %s is a separate cache: neither results "
        "nor invalidations are shared. To share them, run a cluster and use tiercluster.Client",
        origin,
        gethostname(),
        parent,
    )


def sleep(step: Step) -> None:
    """Carry out a step of this module's procedures, which only ever pause."""
    assert isinstance(step, Pause)
    time.sleep(step.seconds)


def _note_fork() -> None:
    for node in list(_joined):
        node.note_worker()


os.register_at_fork(after_in_parent=_note_fork)


@atexit.register
def _sync_all() -> None:
    for parent in list(_unsynced):
        LocalNode(parent, {}, LINGER_S).sync()


@atexit.register
def _see_nodes_out() -> None:
    """At exit, wait for the nodes of clients with ``linger=0`` that were never closed, including
    clients that have been garbage collected."""
    for node in list(_joined):
        if node.directory.parent in _without_linger:
            node.leave()
    for parent in list(_without_linger):
        run(_end_if_unused(LocalDirectory(parent), awake_time() + START_S), sleep)
