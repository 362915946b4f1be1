"""Lets a node store one batch of results while the client computes the next.

    client   compute 1 | send 1 | compute 2 | read reply 1 | send 2 | compute 3 | read reply 2 ...
    node                        | store 1   |                       | store 2   |

A batch's results are completely sent before the next batch runs, so a crash in that batch does not
lose them. Only reading the reply is put off. To that end, the procedure that stores the results
yields `Suspend`, and is continued later.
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
        """Run a batch until it ends or is suspended. It must call `finish` before it stores."""
        is_suspended = yield from until_suspended(batch)
        if is_suspended:
            self._suspended = batch

    def finish(self) -> Procedure[None]:
        """Run the suspended batch to its end, if there is one."""
        batch, self._suspended = self._suspended, None
        if batch is not None:
            yield from ignoring_bugs(batch, self._caveats)

    def finish_after(self, procedure: Procedure[None]) -> Procedure[None]:
        """Run a procedure, and then call `finish`, even if the procedure has raised."""
        try:
            yield from procedure
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self.finish()
            raise
        yield from self.finish()
