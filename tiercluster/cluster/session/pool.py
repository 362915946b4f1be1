"""The sessions of one client: one for each concurrent call, each used by one thread at a time.
Calls beyond MAX_SESSIONS share one more (`shared`).

A thread takes the idle session that was used last, and gives it back. Nothing here can deadlock:
signal handlers and finalizers may call the client while their thread is in this code. An exception
may end a call anywhere; a session that is not given back is closed with its last reference. After a
fork the child leaves everything it inherited alone and starts with nothing.
"""

from __future__ import annotations

import os
import weakref
from collections import deque

from tiercluster.cluster.errors import Unavailable
from tiercluster.cluster.routing.router import Router

from .connection import CurveKeys
from .counts import Counts
from .fast_path import QuickSession
from .fork_lock import fork_lock, process
from .outages import Outages
from .shared import SharedSession
from .sockets import Context, close_all, new_context, share

MAX_SESSIONS = 10  # each takes five file descriptors for each node


class ProcessSockets:
    """The ZeroMQ context of one process, and the sockets of each session in it. It refers to
    sessions only weakly, because it outlives them."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._contexts: dict[str, Context] = {}  # one or none
        self._outages = Outages()
        self._parts: dict[Context, weakref.ref[QuickSession]] = {}

    def session(self, seeds: tuple[str, ...], keys: CurveKeys | None, router: Router | None
                ) -> QuickSession:  # fmt: skip
        """A new session, closed when it is collected. It opens nothing before it is used."""
        context = self._contexts.get("ours") or self._first(new_context(has_many=True))
        part = share(context)
        session = QuickSession(part, seeds, keys, router, outages=self._outages)
        weakref.finalize(session, self.close, part).atexit = False
        self._parts[part] = weakref.ref(session)
        return session

    def _first(self, made: Context) -> Context:
        """Keep the first context if several threads have made one."""
        context = self._contexts.setdefault("ours", made)
        if context is not made:
            made.term()
        return context

    def sessions(self) -> list[QuickSession]:
        found = [known() for known in list(self._parts.values())]
        return [session for session in found if session is not None]

    @property
    def count(self) -> int:
        return len(self._parts)

    def close(self, part: Context) -> None:
        """Close the sockets of one session. Does nothing in the child of a fork."""
        if os.getpid() == self._pid:
            close_all(part)
            self._parts.pop(part, None)

    def end(self, *, everything: bool = False) -> None:
        """End the context unless a session uses it. ``everything``: close the sockets of all
        sessions first."""
        if os.getpid() != self._pid:
            return
        for part, known in list(self._parts.items()):
            if everything or known() is None:  # its finalizer was interrupted
                self.close(part)
        if not self._parts and (context := self._contexts.pop("ours", None)) is not None:
            context.term()


class _Own:
    """The sessions and the context of one process."""

    def __init__(self) -> None:
        self.process = process()
        self.idle: deque[QuickSession] = deque()
        self.shared: dict[str, SharedSession] = {}  # one or none
        self.opened = ProcessSockets()
        # Runs when this object is collected, whether or not the client was closed.
        weakref.finalize(self, self.opened.end, everything=True).atexit = False


class Pool:
    """Safe to use from several threads, after a fork, and in signal handlers and finalizers.
    ``router``: the map that new sessions begin with, because the seeds may be gone by then."""

    def __init__(
        self, seeds: tuple[str, ...], keys: CurveKeys | None, router: Router | None = None
    ) -> None:
        self.router = router
        self.seeds = seeds
        self.keys = keys
        self.is_closed = False
        self._retired = Counts()
        self._own = _Own()
        # After a fork this also holds the parent's state: the child must neither touch it nor let
        # it be collected.
        self._owns = {self._own.process: self._own}

    def _ours(self) -> _Own:
        own = self._own
        if own.process[0] != os.getpid():
            own = self._own = self._owns.setdefault(process(), _Own())
        return own

    def take(self) -> QuickSession | SharedSession:
        """A session for one call: an idle one, a new one, or the shared one, which is not given
        back. Unavailable once closed."""
        own = self._ours()
        try:
            return own.idle.pop()
        except IndexError:
            pass
        if own.opened.count < MAX_SESSIONS:
            session = self._make(own)
            if own.opened.count <= MAX_SESSIONS:  # else other threads have made theirs meanwhile
                return session
            self.discard(session)
        shared = self.shared()
        return self._make(own) if shared.thread.is_here else shared

    def open(self) -> QuickSession:
        """A session for longer than a call, whatever the limit. Unavailable once closed."""
        own = self._ours()
        try:
            return own.idle.pop()
        except IndexError:
            return self._make(own)

    def shared(self) -> SharedSession:
        """Unavailable once closed."""
        if self.is_closed:
            raise Unavailable("the client is closed")
        known = self._ours().shared
        return known.get("ours") or known.setdefault("ours", SharedSession(self))

    def _make(self, own: _Own) -> QuickSession:
        if not self.is_closed:
            session = own.opened.session(self.seeds, self.keys, self.router)
            if not self.is_closed:
                return session
            self.discard(session)
        raise Unavailable("the client is closed")

    def give(self, session: QuickSession) -> None:
        """Return a session to the pool."""
        own = self._ours()
        self.router = session.feed.router or self.router
        own.idle.append(session)
        if self.is_closed:
            self._close_idle(own)

    def discard(self, session: QuickSession) -> None:
        """Close a session whose state is unknown."""
        own = self._ours()
        session.is_closed = True
        own.opened.close(session.context)
        with fork_lock():
            self._retired = self._retired + session.counts
        if self.is_closed:
            own.opened.end()

    def close(self) -> None:
        """Close all idle sessions; those in use are closed when they are given back."""
        self.is_closed = True
        own = self._own
        if own.process == process():
            self._close_idle(own)
            if (shared := own.shared.pop("ours", None)) is not None:
                shared.close()
            own.opened.end()

    def sessions(self) -> list[QuickSession]:
        return self._ours().opened.sessions()

    @property
    def retired(self) -> Counts:
        """The counts of all closed sessions."""
        return self._retired

    def _close_idle(self, own: _Own) -> None:
        while True:
            try:
                session = own.idle.popleft()
            except IndexError:
                return
            self.discard(session)
