"""Lets a node store one batch of results while the client computes the next.

    client   compute 1 | send 1 | compute 2 | send 2 | read reply 1 | compute 3 | send 3 ...
    node                        | store 1            | store 2                           | ...

A batch's results are completely sent before the next batch runs, so a crash in that batch does not
lose them. Only reading the reply is put off. To that end, the procedure that stores the results
yields `Suspend`, and is continued later. The next batch is sent on a second connection before that
reply is read, so that the node never has to wait for the client.
"""

from __future__ import annotations

from tiercluster.memoize.bugs import ignoring_bugs
from tiercluster.memoize.caveats import Caveats
from tiercluster.operations.steps import Procedure, until_suspended


class Overlap:
    """Runs the batches of one call, and keeps the one that is waiting for a node's reply."""

    def __init__(self, caveats: Caveats) -> None:
        self._caveats = caveats
        self._suspended: Procedure[None] | None = None

    def run(self, batch: Procedure[None]) -> Procedure[None]:
        """Run a batch until it ends or is suspended, and then finish the previous batch."""
        is_suspended = yield from until_suspended(batch)
        previous_batch = self._suspended
        self._suspended = batch if is_suspended else None
        yield from self._finish(previous_batch)

    def _finish(self, batch: Procedure[None] | None) -> Procedure[None]:
        if batch is not None:
            yield from ignoring_bugs(batch, self._caveats)

    def finish_after(self, procedure: Procedure[None]) -> Procedure[None]:
        """Run a procedure, and then finish the last batch, even if the procedure has raised."""
        try:
            yield from procedure
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self._finish(self._suspended)
            raise
        yield from self._finish(self._suspended)
