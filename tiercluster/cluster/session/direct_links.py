"""Opens the direct connections of a session where members offer them, and closes broken ones."""

from __future__ import annotations

from collections.abc import Callable

from .connection import Link
from .direct import AGAIN_S, Direct, connect


class DirectLinks:
    """``opened`` and ``closing`` are called with the link, as for its own sockets."""

    def __init__(
        self,
        client: bytes,
        opened: Callable[[Link], None] | None,
        closing: Callable[[Link], None] | None,
    ) -> None:
        self._client = client
        self._opened, self._closing = opened, closing
        self._connect = connect

    def look_after(self, link: Link, now: float) -> None:
        direct = link.direct
        if direct is None:
            if link.offer[1] and now >= link.direct_at:
                self._open(link, now)
        elif direct.is_broken or not link.is_up:
            self._close(link, direct)
        elif not direct.is_ready:
            direct.greet(now)

    def _open(self, link: Link, now: float) -> None:
        process, port = link.offer
        link.direct_at = now + AGAIN_S
        try:
            link.direct = Direct(self._connect(link.endpoint, port), process, self._client, now)
        except OSError:  # out of file descriptors
            return
        link.direct.greet(now)
        if self._opened is not None:
            self._opened(link)

    def _close(self, link: Link, direct: Direct) -> None:
        """Pending requests are resent, as after any lost connection."""
        if self._closing is not None:
            self._closing(link)
        link.direct = None
        link.epoch += 1
        direct.socket.close()
        if self._opened is not None:
            self._opened(link)
