"""The keys of `top`: what each does, what the screen then shows, and one real terminal."""

from __future__ import annotations

import fcntl
import os
import pty
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import pytest

from tests.cli.fakes import NODES, FakeAdmin, FakeCluster, failed
from tests.harness.cluster import wait_until
from tests.harness.process import environment
from tiercluster.cli.top.deeds import DEEDS, carry_out
from tiercluster.cli.top.keyboard import keys_of
from tiercluster.cli.top.model import BINDINGS, QUIT, Model, Order, press
from tiercluster.cli.top.painting import paint
from tiercluster.cli.top.rows import SILENT, rows_of
from tiercluster.cli.top.terminal import GIVE_BACK, encoded, styles


def model(*, silent: Sequence[str] = ()) -> Model:
    cluster = FakeCluster()
    cluster.apply(failed("n2/cold"))
    said = {node: cluster.status_dict(node) for node in NODES if node not in silent}
    said.get("n3", {"tiers": [{}]})["tiers"][0]["entries"] = 5000
    cluster.said, cluster.silent = said, set(silent)
    rows = rows_of(cluster.view(), {"n1/warm": 7.0})
    return Model(BINDINGS, headline="cluster c1", rows=rows)


def pressed(keys: str, start: Model | None = None) -> tuple[Model, list[Order]]:
    """Key names, separated by spaces."""
    now, orders = start or model(), []
    for key in keys.split():
        now, order = press(now, key)
        orders += [order] if order else []
    return now, orders


@pytest.mark.parametrize(
    ("keys", "chosen"),
    [
        ("", "n1/hot"), ("j", "n1/warm"), ("down down k", "n1/warm"), ("up", "n1/hot"),
        ("G", "n3/cold"), ("end down", "n3/cold"), ("G g", "n1/hot"),
        ("s s", "n3/hot"), ("s s i", "n1/hot"), ("s left j", "n1/warm"), ("s", "n2/cold"),
        ("/ w a r m enter j", "n2/warm"), ("/ d o w n enter", "n2/cold"),
        ("/ x x backspace backspace esc", "n1/hot"),
    ],
)  # fmt: skip
def test_keys_move_sort_and_filter(keys: str, chosen: str) -> None:
    now, orders = pressed(keys)
    assert now.row is not None
    assert (now.row.ref, orders) == (chosen, [])


@pytest.mark.parametrize(
    ("keys", "orders"),
    [
        ("d", []), ("d n", []), ("d enter", []), ("d d", []), ("d y", [Order("drain", "n1/hot")]),
        ("j d j y", []), ("j r", [Order("restore", "n1/warm")]),
        ("G p", [Order("probe", "n3/cold")]),
        ("w", [Order("why", "n1/hot")]), ("q", [QUIT]), ("? q", []), ("? q q", [QUIT]),
        ("/ q enter d y r p", []), ("/ d y", []), ("z", []),
    ],
)  # fmt: skip
def test_what_takes_a_tier_out_of_service_needs_a_yes(keys: str, orders: list[Order]) -> None:
    assert pressed(keys)[1] == orders


def text(now: Model, width: int = 80, height: int = 24) -> list[str]:
    return ["".join(span.text for span in line) for line in paint(now, width, height)]


def test_the_question_says_what_will_happen() -> None:
    shown = " ".join(text(pressed("G d")[0]))
    assert "Drain n3/cold? Its 10 entries (2.0 KiB) are moved" in shown


@pytest.mark.parametrize("size", [(80, 24), (200, 60), (40, 8), (20, 3), (1, 1)])
@pytest.mark.parametrize("keys", ["", "d", "?", "/ x", "s s G"])
def test_it_fits_into_any_terminal(keys: str, size: tuple[int, int]) -> None:
    now = replace(pressed(keys)[0], notes=("a long note about a node " * 9,) * 5)
    lines = text(now, *size)
    assert len(lines) <= size[1]
    assert max(map(len, lines)) <= size[0]


def test_all_tiers_and_keys_of_three_nodes_fit_into_80_by_24() -> None:
    shown = "\n".join(text(model()))
    assert all(f"{node}/{tier}" in shown for node in NODES for tier in ("hot", "warm", "cold"))
    assert all(f"{b.keys[0]} {b.label}" in shown for b in BINDINGS if b.label)


def test_a_node_that_does_not_answer_is_shown_as_such() -> None:
    (row,) = [line for line in text(model(silent=["n3"])) if "n3/hot" in line]
    assert SILENT in row
    assert "5,000" not in row


def test_without_colours_the_chosen_row_is_still_seen() -> None:
    lines = paint(pressed("j")[0], 80, 24)
    plain = encoded(lines, styles({"NO_COLOR": "1"}))
    assert "\x1b[7m> " in plain
    assert "\x1b[32m" not in plain
    assert "\x1b[32m" in encoded(lines, styles({}))


def test_nothing_that_a_node_says_moves_the_cursor() -> None:
    assert "\x1b" not in "".join(text(replace(model(), headline="\x1b[2J\x07\n")))


@pytest.mark.parametrize(
    ("sent", "keys", "rest"),
    [
        ("j\x1b[A\x1bOBq", ["j", "up", "down", "q"], ""),
        ("\x1b[", [], "\x1b["), ("\x1b", [], "\x1b"),
        ("\x1b[5~\r\x7f", ["page up", "enter", "backspace"], ""), ("\x1b[1;5Cd", ["d"], ""),
        ("\x01é", ["é"], ""),
    ],
)  # fmt: skip
def test_what_a_terminal_sends(sent: str, keys: list[str], rest: str) -> None:
    assert keys_of(sent) == (keys, rest)


def test_orders_reach_the_cluster_and_errors_are_told() -> None:
    cluster = FakeCluster()
    admin = FakeAdmin(cluster)

    def done(kind: str, ref: str) -> str:
        found = carry_out(admin, Order(kind, ref), DEEDS)
        return found.said or "\n".join(found.page)

    assert done("drain", "n2/cold").startswith("n2/cold is being drained")
    assert done("drain", "n2/cold") == "n2/cold is drained already"
    assert "UP -> DRAINING" in done("why", "n2/cold")
    assert done("restore", "n2/cold").startswith("n2/cold comes back")
    assert done("probe", "n1/hot") == "n1/hot works: probed in 2.0 ms"
    assert "n9" in done("probe", "n9/hot")
    done("drain", "n1/cold")
    assert done("drain", "n3/cold").startswith("n3/cold: ")  # the guard's reason


SCRIPT = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in tests started with &
from tests.cli.fakes import session
from tiercluster.cli.main import cli
cli(["top"], obj=session(), prog_name="tiercluster")
"""


@pytest.mark.parametrize("ending", ["ctrl-c", "SIGTERM"])
def test_a_terminal_is_painted_on_obeyed_and_given_back(ending: str) -> None:
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
    before = termios.tcgetattr(theirs)
    process = subprocess.Popen(
        [sys.executable, "-c", SCRIPT], stdin=theirs, stdout=theirs, stderr=theirs,
        env=environment(TERM="xterm"), start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )  # fmt: skip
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
    finally:
        process.kill()
        process.wait()
        os.close(ours)
        os.close(theirs)
