"""The Redis gateway's server: a task for each connection, which answers its requests in order."""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import cast

from tiercluster import AsyncClient
from tiercluster.errors import TierclusterError

from .commands import execute, is_change
from .groups import Group
from .memory import Budget, NoRoom
from .resp import (
    MAX_REQUEST_BYTES,
    MAX_VALUE_BYTES,
    BadRequest,
    CommandError,
    Parser,
    Reply,
    encode,
)
from .session import Gateway, Phase, Session
from .strings import MAX_BULK_KEYS, get_in_bulk

MAX_CONNECTIONS = 4096
MAX_UNAUTHENTICATED_BYTES = 16 * 2**10  # of one request
AUTHENTICATION_S = 60.0  # a person may be typing the password
STALL_S = 30.0  # a client may pause this long in the middle of a request or a reply
PATIENT_S = 0.1  # a client that hangs up during a longer command has probably given up
WRITE_BYTES = 256 * 2**10
# How much of a pipeline is buffered. A client that cannot send for seconds times out and resends.
READ_AHEAD_BYTES = 64 * 2**20
GROUP_REQUEST_BYTES = 256 * 2**10  # of the commands that run together: about 1,200 short SETs
GROUP_BYTES = 32 * 2**20  # the same, with the values that they read

IsOwnUser = Callable[[socket.socket], bool | None]

_log = logging.getLogger("tiercluster")


@asynccontextmanager
async def serving(
    cache: AsyncClient,
    listener: socket.socket,
    password: bytes,
    max_connections: int,
    is_own_user: IsOwnUser | None = None,
) -> AsyncIterator[None]:
    """Serve Redis clients for the length of an ``async with`` block, and then disconnect them.

    Args:
        cache: The client that carries out all commands. It must raise the cache's failures.
        listener: A bound socket.
        password: What clients must give with AUTH; empty if they need none.
        max_connections: Further clients get an error.
        is_own_user: If given, only the connections for which it returns True are served.
    """
    server = _Server(Gateway(cache, password), max_connections, is_own_user)
    asyncio_server = await asyncio.get_running_loop().create_server(
        lambda: _Connection(server), sock=listener, backlog=max_connections // 4 + 1
    )

    try:
        yield
    finally:
        asyncio_server.close()
        for task in server.tasks:
            task.cancel()
        await asyncio.gather(*server.tasks, return_exceptions=True)


class _Server:
    """The limits and the tasks of all connections."""

    def __init__(
        self,
        gateway: Gateway,
        max_connections: int,
        is_own_user: IsOwnUser | None,
    ) -> None:
        self.is_own_user = is_own_user
        self.gateway = gateway
        self.max_connections = max_connections
        self.budget = Budget()
        self.ids = itertools.count(1)
        self.tasks: set[asyncio.Task[None]] = set()


class _Connection(asyncio.Protocol):
    """One client. The callbacks of asyncio only note what has happened, and wake its task."""

    _transport: asyncio.Transport

    def __init__(self, server: _Server) -> None:
        self._server = server
        phase = Phase.UNAUTHENTICATED if server.gateway.password else Phase.READY
        self._session = Session(server.gateway, next(server.ids), phase, self._reserve_for_reply)
        self._parser = Parser()
        self._reply_bytes = 0
        self._group_bytes = 0  # of the requests that run together, and of their replies
        self._has_input_ended = False
        self._has_given_up = False  # the input has ended during a long command
        self._client_activity = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the task that serves a new client, unless the client must be refused."""
        self._transport = cast(asyncio.Transport, transport)
        is_own_user = self._server.is_own_user
        if is_own_user is not None and not is_own_user(transport.get_extra_info("socket")):
            self._abort_with_error(
                "DENIED this gateway serves only the user who started it; to let other users in, "
                "start it with --password-file"
            )
            return

        tasks = self._server.tasks
        if len(tasks) >= self._server.max_connections:
            self._abort_with_error("ERR max number of clients reached")
            return

        # With a limit of 0, asyncio calls `resume_writing` once the write buffer is empty.
        self._transport.set_write_buffer_limits(0)
        task = asyncio.create_task(self._run())
        tasks.add(task)
        task.add_done_callback(tasks.remove)

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        self._pause_or_resume_reading()
        self._client_activity.set()

    def eof_received(self) -> bool:
        self._has_input_ended = True
        self._client_activity.set()
        return True  # the client may still wait for replies

    def connection_lost(self, error: Exception | None) -> None:
        self.eof_received()

    def resume_writing(self) -> None:
        self._client_activity.set()

    async def _run(self) -> None:
        """Serve the client's requests until the connection ends, and then release its memory."""
        try:
            async with asyncio.timeout(AUTHENTICATION_S):
                while self._session.phase is Phase.UNAUTHENTICATED:
                    await self._serve_next_request()

            while self._session.phase is not Phase.CLOSING:
                await self._serve_next_request()
        except BadRequest as error:
            self._abort_with_error(f"ERR Protocol error: {error}")
        except TimeoutError, ConnectionResetError:
            pass  # The client has stalled or disconnected.
        except Exception as error:  # noqa: BLE001 - a bug must end only this connection
            _log.error("closed a connection after an unexpected %r; please report it", error)
        finally:
            self._transport.abort()
            self._parser = Parser()  # Free the old buffer without waiting for garbage collection.
            self._server.budget.shrink(self, 0)

    async def _serve_next_request(self) -> None:
        """Answer the next request or group if it has fully arrived, or else wait for more input."""
        request = self._parser.next_request(self._max_input_bytes)

        # Release the memory of the previous request and its reply.
        self._reply_bytes = 0
        self._group_bytes = 0
        self._server.budget.shrink(self, self._used_bytes)

        if request is None:
            if self._has_input_ended:
                self._session.phase = Phase.CLOSING
            else:
                await self._wait_for_client()
            return

        if not self._may_join_others():
            await self._serve_alone(request)
        elif _is_get(request):
            await self._serve_gets(request)
        else:
            await self._serve_with_later_requests(request)
        await asyncio.sleep(0)  # A flood of commands that never wait must not starve other clients.

    def _may_join_others(self) -> bool:
        """Return whether the request that was parsed last is short, and more input follows."""
        parser = self._parser
        is_short = parser.request_bytes <= GROUP_REQUEST_BYTES
        return self._session.phase is Phase.READY and parser.has_unread_bytes and is_short

    def _collect_requests(self, add: Callable[[list[bytes]], bool]) -> None:
        """Pass the requests that have arrived to ``add``, until it refuses one or they are many."""
        parser = self._parser
        while True:
            try:
                request = parser.next_request(MAX_REQUEST_BYTES)
            except BadRequest:  # It is raised again when the earlier requests have been answered.
                return
            if request is None:
                return

            fits = self._group_bytes + parser.request_bytes <= GROUP_REQUEST_BYTES
            if not fits or not add(request):
                parser.put_back(request)
                return
            self._group_bytes += parser.request_bytes

    async def _serve_with_later_requests(self, first_request: list[bytes]) -> None:
        """Serve a request in a group with those behind it, unless it has to run alone."""
        group = Group()
        if group.add(first_request):
            self._group_bytes = self._parser.request_bytes
            self._collect_requests(group.add)
            await self._serve_group(group)
        else:
            await self._serve_alone(first_request)

    async def _serve_gets(self, first_request: list[bytes]) -> None:
        """Serve a GET and those that directly follow it, mostly with one request to each node."""
        gets = [first_request]

        def add_get(request: list[bytes]) -> bool:
            if not _is_get(request) or len(gets) == MAX_BULK_KEYS:
                return False
            gets.append(request)
            return True

        self._group_bytes = self._parser.request_bytes
        self._collect_requests(add_get)

        # If this fails, the GETs run separately below, so that each gets its own reply or error.
        self._prepare_to_run()
        started_at = asyncio.get_running_loop().time()
        strings: dict[bytes, bytes | None] = {}
        with suppress(NoRoom, TierclusterError):
            session = replace(self._session, reserve=self._reserve_for_group)
            strings = await get_in_bulk(session, [key for _, key in gets])
        bulk_bytes = self._group_bytes
        self._note_if_given_up(started_at)

        # The remaining GETs run in groups, which also send the replies that are known.
        group = Group()
        for request in gets:
            _, key = request
            if key in strings:
                group.add_answered(request, strings[key])
            elif not group.add(request):
                await self._serve_group(group)
                group = Group()
                group.add(request)
                self._group_bytes = bulk_bytes
                self._server.budget.shrink(self, self._used_bytes)

        # Other commands may share the last group's round trip, unless the client may have left.
        if not _has_taken_long(started_at):
            self._collect_requests(group.add)
        await self._serve_group(group)

    async def _serve_group(self, group: Group) -> None:
        """Run a group of commands, and reply in order. Those that it leaves over run alone."""
        self._prepare_to_run()
        started_at = asyncio.get_running_loop().time()

        def is_client_waiting() -> bool:
            # While asyncio is not reading from the socket, the client may have left unnoticed.
            may_have_left = not self._transport.is_reading() and _has_taken_long(started_at)
            return not self._has_input_ended and not may_have_left

        await group.run(replace(self._session, reserve=self._reserve_for_group), is_client_waiting)
        self._note_if_given_up(started_at)

        unsent: list[Reply] = []
        for index, request in enumerate(group.requests):
            if index in group.replies:
                unsent.append(group.replies[index])
            else:
                await self._send(unsent)
                unsent = []
                await self._serve_alone(request)
                self._reply_bytes = 0
                self._server.budget.shrink(self, self._used_bytes)
        await self._send(unsent)

    async def _serve_alone(self, request: list[bytes]) -> None:
        self._prepare_to_run()
        await self._send([await self._answer(request)])

    def _prepare_to_run(self) -> None:
        """Raise ConnectionResetError if the client has left, and otherwise read ahead."""
        # While asyncio is not reading from the socket, it does not notice a disconnect.
        if self._has_input_ended or not self._transport.is_reading():
            self._check_connected()
        self._pause_or_resume_reading()

    async def _answer(self, request: list[bytes]) -> Reply:
        """Run a command and return its reply. If memory is short, wait for some and start over.

        Starting over avoids a deadlock. A command that paused halfway would keep the values that do
        not fit, and would block other commands on its key. One of those may belong to the
        connection that holds the memory.
        """
        # A client that has given up may have reconnected, so its old writes must not be applied.
        # Over a real network, `_check_connected` would notice too late that the client has left.
        if self._has_given_up and is_change(request):
            raise ConnectionResetError

        started_at = asyncio.get_running_loop().time()
        reply = await execute(self._session, request)
        while isinstance(reply, NoRoom):
            await self._server.budget.grow(self, self._used_bytes)
            self._reply_bytes = 0
            if self._has_input_ended and is_change(request):
                break  # The client may have given up, and a retry could undo its newer writes.
            reply = await execute(self._session, request)

        self._note_if_given_up(started_at)
        return reply

    def _note_if_given_up(self, started_at: float) -> None:
        """Note that a client which has hung up during a slow command has probably timed out."""
        if self._has_input_ended and _has_taken_long(started_at):
            self._has_given_up = True

    def _pause_or_resume_reading(self) -> None:
        """Accept input that is not needed yet only while there is room for it."""
        is_within_limit = self._parser.size_bytes <= min(READ_AHEAD_BYTES, self._max_input_bytes)
        if is_within_limit and self._server.budget.try_grow(self, self._used_bytes):
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    @property
    def _max_input_bytes(self) -> int:
        is_unauthenticated = self._session.phase is Phase.UNAUTHENTICATED
        return MAX_UNAUTHENTICATED_BYTES if is_unauthenticated else MAX_REQUEST_BYTES

    @property
    def _used_bytes(self) -> int:
        return self._parser.size_bytes + self._reply_bytes + self._group_bytes

    def _reserve_for_reply(self, size_bytes: int) -> None:
        """Let the running command use ``size_bytes`` more memory for values.

        Raises:
            CommandError: The reply would be too large.
            NoRoom: The gateway is short of memory, so the command must start again later.
        """
        if self._reply_bytes + size_bytes > MAX_VALUE_BYTES:
            raise CommandError(
                f"ERR the reply would exceed {MAX_VALUE_BYTES >> 20} MiB: "
                "read fewer keys, or use GETRANGE"
            )

        self._reply_bytes += size_bytes
        if not self._server.budget.try_grow(self, self._used_bytes):
            raise NoRoom("TRYAGAIN the gateway was short of memory; nothing was applied")

    def _reserve_for_group(self, size_bytes: int) -> None:
        """Let a command of a group use more memory, or raise NoRoom if it has to run alone."""
        fits_group = self._group_bytes + size_bytes <= GROUP_BYTES
        if not fits_group or not self._server.budget.try_grow(self, self._used_bytes + size_bytes):
            raise NoRoom
        self._group_bytes += size_bytes

    async def _wait_for_client(self) -> None:
        """Wait until the client sends or reads something; TimeoutError if it has stalled.

        Input is accepted even while a reply is stuck. Many clients send a whole pipeline before
        they read, so both sides would otherwise wait for each other.
        """
        self._client_activity.clear()
        if self._parser.size_bytes <= self._max_input_bytes:
            await self._server.budget.grow(self, self._used_bytes)
            self._transport.resume_reading()

        # An idle client may wait forever, but not one in the middle of a request or a reply.
        timeout_s = STALL_S if self._used_bytes else None
        async with asyncio.timeout(timeout_s):
            await self._client_activity.wait()

    async def _send(self, replies: Iterable[Reply]) -> None:
        """Write replies in portions of about WRITE_BYTES, so that a large value is not copied."""
        portion = bytearray()
        for reply in replies:
            for data in encode(reply, self._session.protocol):
                unwritten: bytes | memoryview = data
                while len(portion) + len(unwritten) > WRITE_BYTES:
                    view = memoryview(unwritten)
                    free_bytes = WRITE_BYTES - len(portion)
                    await self._write(portion + view[:free_bytes])
                    portion = bytearray()
                    unwritten = view[free_bytes:]
                portion += unwritten
        await self._write(portion)

    async def _write(self, data: bytearray) -> None:
        """Write data, and wait until all of it has been passed to the operating system."""
        if self._transport.is_closing():
            raise ConnectionResetError
        self._transport.write(data)
        while self._transport.get_write_buffer_size():
            await self._wait_for_client()

    def _check_connected(self) -> None:
        """Raise ConnectionResetError if the client has left.

        The client may have reconnected, and its old pipeline must not undo newer writes. A closed
        socket answers a reply with a reset, which asyncio would notice only at the next reply.
        """
        if self._transport.is_closing():
            raise ConnectionResetError

        client_socket: socket.socket = self._transport.get_extra_info("socket")
        if client_socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise ConnectionResetError

    def _abort_with_error(self, text: str) -> None:
        self._transport.write(b"".join(encode(CommandError(text), self._session.protocol)))
        self._transport.abort()


def _is_get(request: list[bytes]) -> bool:
    return len(request) == 2 and request[0].upper() == b"GET"


def _has_taken_long(started_at: float) -> bool:
    return asyncio.get_running_loop().time() > started_at + PATIENT_S
