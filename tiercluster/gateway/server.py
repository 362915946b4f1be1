"""The gateway's sockets: a task for each connection, which answers its requests in order."""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

from tiercluster import AsyncClient

from .commands import execute, is_change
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

MAX_CONNECTIONS = 4096
MAX_UNAUTHENTICATED_BYTES = 16 * 2**10  # of one request
AUTHENTICATION_S = 60.0  # a person may be typing the password
STALL_S = 30.0  # a client may pause this long in the middle of a request or a reply
PATIENT_S = 0.1  # a client that hangs up during a longer command has probably given up
WRITE_BYTES = 256 * 2**10
# Of a pipeline. A client whose sending is blocked for seconds times out, and sends it all again.
READ_AHEAD_BYTES = 64 * 2**20

_log = logging.getLogger("tiercluster")


@asynccontextmanager
async def serving(
    cache: AsyncClient, listener: socket.socket, password: bytes, max_connections: int
) -> AsyncIterator[None]:
    """Serve Redis clients for the length of an ``async with`` block, and then disconnect them.

    Args:
        cache: The client that carries out all commands. It must raise the cache's failures.
        listener: A bound socket.
        password: What clients must give with AUTH; empty to admit all.
        max_connections: Further clients get an error.
    """
    server = _Server(Gateway(cache, password), max_connections)
    port = await asyncio.get_running_loop().create_server(
        lambda: _Connection(server), sock=listener, backlog=max_connections // 4 + 1
    )
    try:
        yield
    finally:
        port.close()
        for task in server.tasks:
            task.cancel()
        await asyncio.gather(*server.tasks, return_exceptions=True)


class _Server:
    def __init__(self, gateway: Gateway, max_connections: int) -> None:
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
        self._session = Session(server.gateway, next(server.ids), phase, self._reserve)
        self._parser = Parser()
        self._reply_bytes = 0
        self._has_input_ended = False
        self._has_given_up = False  # the input has ended during a long command
        self._progress = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        tasks = self._server.tasks
        if len(tasks) >= self._server.max_connections:
            self._refuse("ERR max number of clients reached")
            return
        self._transport.set_write_buffer_limits(0)
        task = asyncio.create_task(self._run())
        tasks.add(task)
        task.add_done_callback(tasks.remove)

    def data_received(self, data: bytes) -> None:
        self._parser.feed(data)
        self._read_ahead()
        self._progress.set()

    def eof_received(self) -> bool:
        self._has_input_ended = True
        self._progress.set()
        return True  # the client may still wait for replies

    def connection_lost(self, error: Exception | None) -> None:
        self.eof_received()

    def resume_writing(self) -> None:
        self._progress.set()

    async def _run(self) -> None:
        try:
            async with asyncio.timeout(AUTHENTICATION_S):
                while self._session.phase is Phase.UNAUTHENTICATED:
                    await self._step()
            while self._session.phase is not Phase.CLOSING:
                await self._step()
        except BadRequest as error:
            self._refuse(f"ERR Protocol error: {error}")
        except (TimeoutError, ConnectionResetError):
            pass  # the client has stalled or left
        except Exception as error:  # noqa: BLE001 - a bug must end only this connection
            _log.error("closed a connection after an unexpected %r; please report it", error)
        finally:
            self._transport.abort()
            self._parser = Parser()  # frees its buffer before the garbage collector would
            self._server.budget.shrink(self, 0)

    async def _step(self) -> None:
        """Answer the next request, or wait for more of it."""
        request = self._parser.next_request(self._max_input_bytes)
        self._reply_bytes = 0
        self._server.budget.shrink(self, self._held_bytes)
        if request is not None:
            if self._has_input_ended or not self._transport.is_reading():
                self._check_connected()
            self._read_ahead()
            await self._send(await self._answer(request))
            await asyncio.sleep(0)  # a flood of commands that never wait must not starve others
        elif self._has_input_ended:
            self._session.phase = Phase.CLOSING
        else:
            await self._wait()

    async def _answer(self, request: list[bytes]) -> Reply:
        """Run a command, and run it again whenever it has had to wait for memory.

        A command that waited halfway would keep the values for which there is no room. It would
        also keep its key's turn, for which the connection that has the memory may be waiting.
        """
        # Over a network, the reset of a client that has left comes too late for `_check_connected`.
        if self._has_given_up and is_change(request):
            raise ConnectionResetError
        clock = asyncio.get_running_loop().time
        patient_until = clock() + PATIENT_S
        while isinstance(reply := await execute(self._session, request), NoRoom):
            await self._server.budget.grow(self, self._held_bytes)
            self._reply_bytes = 0
            if self._has_input_ended and is_change(request):
                break  # its client may have given up, and a new turn would follow newer changes
        if self._has_input_ended and clock() > patient_until:
            self._has_given_up = True
        return reply

    def _read_ahead(self) -> None:
        """Accept input that is not needed yet only while there is room for it."""
        is_short = self._parser.size_bytes <= min(READ_AHEAD_BYTES, self._max_input_bytes)
        if is_short and self._server.budget.try_grow(self, self._held_bytes):
            self._transport.resume_reading()
        else:
            self._transport.pause_reading()

    @property
    def _max_input_bytes(self) -> int:
        is_stranger = self._session.phase is Phase.UNAUTHENTICATED
        return MAX_UNAUTHENTICATED_BYTES if is_stranger else MAX_REQUEST_BYTES

    @property
    def _held_bytes(self) -> int:
        return self._parser.size_bytes + self._reply_bytes

    def _reserve(self, size_bytes: int) -> None:
        if self._reply_bytes + size_bytes > MAX_VALUE_BYTES:
            raise CommandError(
                f"ERR the reply would exceed {MAX_VALUE_BYTES >> 20} MiB: "
                "read fewer keys, or use GETRANGE"
            )
        self._reply_bytes += size_bytes
        if not self._server.budget.try_grow(self, self._held_bytes):
            raise NoRoom("TRYAGAIN the gateway was short of memory; nothing was applied")

    async def _wait(self) -> None:
        """Wait until the client sends or reads something; TimeoutError if it has stalled.

        Input is accepted even while a reply is stuck. Many clients send a whole pipeline before
        they read, so both sides would otherwise wait for each other.
        """
        self._progress.clear()
        if self._parser.size_bytes <= self._max_input_bytes:
            await self._server.budget.grow(self, self._held_bytes)
            self._transport.resume_reading()
        async with asyncio.timeout(STALL_S if self._held_bytes else None):
            await self._progress.wait()

    async def _send(self, reply: Reply) -> None:
        """Write a reply in portions of about WRITE_BYTES, so that a large value is not copied."""
        portion = bytearray()
        for data in encode(reply, self._session.protocol):
            for start in range(0, len(data), WRITE_BYTES):
                portion += data[start : start + WRITE_BYTES]
                if len(portion) >= WRITE_BYTES:
                    await self._write(portion)
                    portion = bytearray()
        await self._write(portion)

    async def _write(self, data: bytearray) -> None:
        if self._transport.is_closing():
            raise ConnectionResetError
        self._transport.write(data)
        while self._transport.get_write_buffer_size():
            await self._wait()

    def _check_connected(self) -> None:
        """Raise ConnectionResetError if the client has left.

        The client may have reconnected, and its old pipeline must not undo newer writes. A closed
        socket answers a reply with a reset, which asyncio would notice only at the next reply.
        """
        own: socket.socket = self._transport.get_extra_info("socket")
        if self._transport.is_closing() or own.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise ConnectionResetError

    def _refuse(self, text: str) -> None:
        self._transport.write(b"".join(encode(CommandError(text), self._session.protocol)))
        self._transport.abort()
