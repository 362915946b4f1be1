"""The progress of a long command: one line on a terminal, which is erased at the end."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext

from rich.console import Console
from rich.progress import BarColumn, Progress, TaskID, TaskProgressColumn, TimeRemainingColumn


class Bar:
    """A progress bar that shows the current stage of a command."""

    def __init__(self, display: Progress) -> None:
        self._display = display
        self._stage = ""
        self._task = display.add_task("", total=None)

    def show_fraction(self, stage: str, fraction: float) -> None:
        """Show how much of a stage is done."""
        self._display.update(
            self._enter_stage(stage), completed=fraction, total=1 if fraction else None
        )

    def counter(self, stage: str) -> Callable[[int], None]:
        """Begin a stage whose end is unknown. Return a function that adds to its count."""
        task = self._enter_stage(stage)
        total = 0

        def add(count: int) -> None:
            nonlocal total
            total += count
            self._display.update(task, description=f"{stage}: {total:,} entries")

        return add

    def _enter_stage(self, stage: str) -> TaskID:
        """Return the display's task for a stage, after replacing the task of any previous stage."""
        if stage != self._stage:
            self._display.remove_task(self._task)
            self._task = self._display.add_task(stage, total=None)
            self._stage = stage
        return self._task


@contextmanager
def progress_bar() -> Iterator[Bar]:
    """Show a bar for the duration of the block, if stderr is a terminal."""
    display = Progress(
        "{task.description}",
        BarColumn(),
        TaskProgressColumn(),
        TimeRemainingColumn(),
        console=Console(stderr=True),
        transient=True,
    )
    with display if sys.stderr.isatty() else nullcontext():
        yield Bar(display)
