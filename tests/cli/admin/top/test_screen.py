"""The keys of `top`: what each does, what the screen then shows, and one real terminal."""

from __future__ import annotations

import asyncio
import fcntl
import os
import pty
import re
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import BinaryIO, NamedTuple

import pytest
from textual.events import Key

from tests.cli.staged import NODES, StagedAdmin, StagedCluster, of_machines
from tests.harness.cluster import wait_until
from tests.harness.memory_cluster import failed
from tests.harness.process import environment
from tiercluster.cli.admin.documents import SILENT
from tiercluster.cli.admin.top.screen import KEYS, MAX_FILTER, MAX_TASKS, Top
from tiercluster.cli.admin.top.tasks import TASKS, Task, TaskResult, carry_out

GIVE_BACK = "\x1b[?1049l"
NAMES = {"/": "slash", "?": "question_mark", "esc": "escape"}


class Seen(NamedTuple):
    chosen: str | None
    orders: list[str]
    lines: list[str]


def troubled(*, silent: Sequence[str] = ()) -> StagedCluster:
    cluster = StagedCluster()
    cluster.commit(failed("n2/cold"))
    cluster.said = {node: cluster.status_dict(node) for node in NODES}
    cluster.said["n3"]["tiers"][0]["entries"] = 5000
    cluster.silent = set(silent)
    return cluster


def pressed(
    keys: str,
    cluster: StagedCluster | None = None,
    size: tuple[int, int] = (80, 24),
    facts: Sequence[str] = (),
) -> Seen:
    """Key names, separated by spaces. They arrive all at once, as over a slow connection."""
    orders: list[str] = []

    def recorded(name: str) -> Task:
        return lambda _, ref: orders.append(f"{name} {ref}") or TaskResult("")

    async def drive() -> Seen:
        tasks = {name: recorded(name) for name in TASKS}
        top = Top(StagedAdmin(cluster or troubled()), 3600, tasks=tasks, facts=lambda: facts)
        top.action_quit = lambda: orders.append("quit")  # type: ignore[method-assign]
        async with top.run_test(size=size) as pilot:
            while not top.table.rows and top.return_code is None:
                await pilot.pause(0)
            for key in keys.split():
                top.post_message(Key(NAMES.get(key, key), key if len(key) == 1 else None))
            for _ in ("to the screen", "back to the app", "to the layout"):
                await pilot.pause(0)
            await pilot.pause()
            while top.pending:
                await pilot.pause()
            strips = top.screen._compositor.render_strips()  # noqa: SLF001 - Textual's
            lines = [strip.text.rstrip() for strip in strips]
            return Seen(top.table.row and top.table.row.ref, orders, lines)

    return asyncio.run(drive())


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("keys", "chosen"),
    [
        ("", "n1/hot"),
        ("j", "n1/warm"),
        ("down down k", "n1/warm"),
        ("up", "n1/hot"),
        ("G", "n3/cold"),
        ("end down", "n3/cold"),
        ("G g", "n1/hot"),
        ("s s", "n3/hot"),
        ("s s i", "n1/hot"),
        ("s left j", "n1/warm"),
        ("s", "n2/cold"),
        ("/ w a r m enter j", "n2/warm"),
        ("/ d o w n enter", "n2/cold"),
        ("/ x x backspace backspace esc", "n1/hot"),
    ],
)
def test_keys_move_sort_and_filter(keys: str, chosen: str) -> None:
    assert pressed(keys)[:2] == (chosen, [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("keys", "orders"),
    [
        ("d", []),
        ("d n", []),
        ("d enter", []),
        ("d d", []),
        ("d y", ["drain n1/hot"]),
        ("j d j y", []),
        ("j r", ["restore n1/warm"]),
        ("G p", ["probe n3/cold"]),
        ("w", ["why n1/hot"]),
        ("q", ["quit"]),
        ("? q", []),
        ("? q q", ["quit"]),
        ("/ q enter d y r p", []),
        ("/ d y", []),
        ("z", []),
    ],
)
def test_a_drain_from_top_needs_a_yes(keys: str, orders: list[str]) -> None:
    assert pressed(keys)[1] == orders


def test_the_question_says_what_will_happen() -> None:
    assert "Drain n3/cold? Its 10 entries (2.0 KiB) will be moved" in " ".join(pressed("G d").lines)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("size", [(200, 60), (40, 12), (20, 3), (1, 1)])
def test_the_keys_work_in_a_terminal_of_any_size(size: tuple[int, int]) -> None:
    seen = pressed("? j q / x esc G d y", size=size, facts=("a long note " * 9,) * 5)
    assert seen.orders == ["drain n3/cold"]
    assert size[1] < 12 or any(line.startswith("> n3/cold") for line in seen.lines)


def test_all_tiers_and_keys_of_three_nodes_fit_into_80_by_24() -> None:
    shown = "\n".join(pressed("", facts=("a long note " * 9,) * 5).lines)
    assert all(f"{node}/{tier}" in shown for node in NODES for tier in ("hot", "warm", "cold"))
    assert all(f"{b.key[0]} {b.description}" in shown for b in KEYS if b.description)


def test_a_page_moves_to_its_end() -> None:
    assert "quit (or ctrl-c)" not in "".join(pressed("?", size=(80, 12)).lines)
    assert "quit (or ctrl-c)" in "".join(pressed("? left_shift G", size=(80, 12)).lines)


def test_a_node_that_does_not_answer_is_shown_as_such() -> None:
    (row,) = [line for line in pressed("", troubled(silent=["n3"])).lines if "  n3/hot" in line]
    assert SILENT in row
    assert "5,000" not in row


def test_nothing_that_a_node_says_moves_the_cursor_or_is_markup() -> None:
    assert "?[2J?? [bold]x[/b]" in pressed("", facts=["\x1b[2J\x07\n [bold]x[/b]"]).lines


def test_the_filter_has_a_limit() -> None:
    assert f"filter: {'x' * MAX_FILTER}_" in pressed("/" + " x" * (MAX_FILTER + 1)).lines


def test_tasks_beyond_the_limit_are_refused() -> None:
    async def drive() -> str:
        top = Top(StagedAdmin(troubled()), 3600)
        async with top.run_test() as pilot:
            while not top.table.rows:
                await pilot.pause(0)
            for _ in range(MAX_TASKS + 1):
                top.action_do("probe")
            return top.message

    assert asyncio.run(drive()).startswith("too many commands are pending")


def test_an_unexpected_error_ends_the_screen_and_is_its_result() -> None:
    top = Top(StagedAdmin(troubled()), 3600, facts=lambda: [str(1 / 0)])
    assert isinstance(asyncio.run(top.run_async(headless=True)), ZeroDivisionError)


def test_tasks_reach_the_cluster_and_report_errors() -> None:
    cluster = StagedCluster()
    admin = StagedAdmin(cluster)

    def done(kind: str, ref: str) -> str:
        found = carry_out(admin, TASKS[kind], ref)
        return found.message or "\n".join(found.page)

    assert done("drain", "n2/cold").startswith("n2/cold is being drained")
    assert done("drain", "n2/cold") == "n2/cold is already drained"
    assert "UP -> DRAINING" in done("why", "n2/cold")
    assert done("restore", "n2/cold").startswith("n2/cold will return to service")
    assert done("probe", "n1/hot") == "n1/hot passed its probe in 2.0 ms"
    assert "n9" in done("probe", "n9/hot")
    done("drain", "n1/cold")
    assert done("drain", "n3/cold").startswith("n3/cold: ")  # the guard's reason


SCRIPT = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in tests started with &
from tests.cli.staged import session
from tiercluster.cli.main import cli
cli(["top"], obj=session(), prog_name="tiercluster")
"""


@pytest.mark.parametrize(("ending", "colours"), [("ctrl-c", {}), ("SIGTERM", {"NO_COLOR": "1"})])
@pytest.mark.slow
def test_top_draws_on_a_real_terminal_obeys_keys_and_restores_it(
    ending: str, colours: dict[str, str]
) -> None:
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    before = termios.tcgetattr(theirs)
    process = subprocess.Popen(
        [sys.executable, "-c", SCRIPT],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env=environment(TERM="xterm-256color", **colours),
        start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )
    os.set_blocking(ours, False)
    seen = ""

    def shows(text: str) -> bool:
        nonlocal seen
        with suppress(BlockingIOError):
            seen += os.read(ours, 65536).decode()
        return text in seen

    try:
        wait_until(lambda: shows("n3/cold"), "the tiers are shown")
        os.write(ours, b"Gd")
        wait_until(lambda: shows("Drain n3/cold?"), "it asks")
        os.write(ours, b"y")
        wait_until(lambda: shows("DRAINING"), "it drains")
        if ending == "ctrl-c":
            os.write(ours, b"\x03")
        else:
            process.send_signal(signal.SIGTERM)
        wait_until(lambda: shows(GIVE_BACK), "the screen is given back")
        assert process.wait(30) == (0 if ending == "ctrl-c" else 128 + signal.SIGTERM)
        assert termios.tcgetattr(theirs) == before
        assert "Traceback" not in seen
        assert re.search(r"\x1b\[7[;\d]*m> ", seen), "the chosen row is reversed"
        assert not re.search(r"[\[;][34]8;[25];", seen), "only the terminal's own colours are used"
        assert bool(re.search(r"\x1b\[32[;\d]*mUP", seen)) is not bool(colours)
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)


@contextmanager
def top_on_a_terminal() -> Iterator[tuple[subprocess.Popen[bytes], BinaryIO]]:
    """`top` once it shows the tiers, and our end of its terminal. It is not the controlling one, so
    that no SIGHUP comes when it is closed."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    process = subprocess.Popen(
        [sys.executable, "-c", SCRIPT],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env=environment(TERM="xterm-256color"),
        start_new_session=True,
    )
    os.set_blocking(ours, False)
    try:
        with open(ours, "r+b", buffering=0) as terminal:
            wait_for_text(terminal, b"n3/cold")
            yield process, terminal
    finally:
        process.kill()
        process.wait()
        os.close(theirs)


def wait_for_text(terminal: BinaryIO, text: bytes) -> None:
    seen = bytearray()

    def shows() -> bool:
        seen.extend(terminal.read(65536) or b"")
        assert b"Traceback" not in seen
        return text in seen

    wait_until(shows, f"the terminal shows {text!r}")


@pytest.mark.slow
def test_top_ends_when_its_terminal_is_gone_without_a_signal() -> None:
    with top_on_a_terminal() as (process, terminal):
        terminal.close()
        assert process.wait(10) == 128 + signal.SIGHUP


@pytest.mark.slow
def test_a_key_that_is_not_utf_8_is_passed_over() -> None:
    with top_on_a_terminal() as (_, terminal):
        terminal.write("äGd".encode("latin-1"))
        wait_for_text(terminal, b"Drain n3/cold?")


def test_a_machine_is_one_row_that_enter_opens_and_no_key_drains() -> None:
    closed = pressed("down d y", of_machines(3, 4))
    assert (closed.chosen, closed.orders) == ("n2", [])
    assert "n2: zone z2, host h2, 4 of 4 shards up" in closed.lines
    assert pressed("down enter down down down down r", of_machines(3, 4)).orders == [
        "restore n2.1/hot"
    ]
