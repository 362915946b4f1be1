"""Lets a node store one batch of results while the client computes the next.

    client   compute 1 | send 1 | compute 2 | send 2 | read reply 1 | compute 3 | send 3 ...
    node                        | store 1            | store 2                           | ...

A batch's results are completely sent before the next batch runs, so a crash in that batch does not
lose them. Only reading the reply is put off. To that end, the procedure that stores the results
yields `Suspend`, and is continued later. The next batch is sent on a second connection before that
reply is read, so that the node never has to wait for the client. The keys of later batches are
claimed in the same way, while the batch before them runs.
"""

from __future__ import annotations

from tiercluster.memoize.bugs import ignoring_bugs
from tiercluster.memoize.caveats import Caveats
from tiercluster.operations.steps import Procedure, until_suspended


class Overlap:
    """Runs procedures one after another, and keeps the one that is waiting for a node's reply."""

    def __init__(self, caveats: Caveats) -> None:
        self._caveats = caveats
        self._suspended: Procedure[None] | None = None

    def run(self, procedure: Procedure[None]) -> Procedure[None]:
        """Run a procedure until it ends or is suspended, and then finish the previous one."""
        is_suspended = yield from until_suspended(procedure)
        yield from self._replace_suspended(procedure if is_suspended else None)

    def finish(self) -> Procedure[None]:
        """Run the suspended procedure to its end, if there is one."""
        return self._replace_suspended(None)

    def _replace_suspended(self, procedure: Procedure[None] | None) -> Procedure[None]:
        previous = self._suspended
        self._suspended = procedure
        if previous is not None:
            yield from ignoring_bugs(previous, self._caveats)

    def finish_after(self, procedure: Procedure[None]) -> Procedure[None]:
        """Run a procedure, and then `finish`, even if the procedure has raised."""
        try:
            yield from procedure
        except GeneratorExit:  # no further steps will be run
            raise
        except BaseException:
            yield from self.finish()
            raise
        yield from self.finish()
