"""Calls of many steps: the client's own scripts, on a simulated client, each judged as one call."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.harness.options import cluster_options
from tests.simulation.checkers.invariants import Call, Checkers
from tests.simulation.models.client_model import SimClient
from tiercluster.errors import TierclusterError
from tiercluster.operations.operations import Operation
from tiercluster.operations.steps import Procedure, Step
from tiercluster.procedures.api import Api
from tiercluster.procedures.failures import Swallowed
from tiercluster.procedures.scans import KeyScan, delete_pattern, delete_prefix
from tiercluster.values.keys import Space

STEP_S = 1.0  # for each request, as for any call


def clear(
    client: SimClient,
    checkers: Checkers,
    space: Space,
    prefix: str,
    keys: list[bytes],
    by_pattern: bool = False,
) -> None:
    """Start a `delete_prefix` or `delete_pattern`, after which ``keys`` count as deleted."""
    parts = [Call(client.name, "delete", key, number=1) for key in keys]
    call = Call(client.name, "clear", space.starting_with(prefix), parts=parts)
    checkers.call_began(call, STEP_S)
    api = _api(space)
    procedure = delete_pattern(api, f"{prefix}?*") if by_pattern else delete_prefix(api, prefix)
    _Steps(client, call, procedure, lambda outcome, _: checkers.ended(call, outcome)).go_on(None)


def scan(
    client: SimClient, checkers: Checkers, space: Space, prefix: str, keys: list[bytes]
) -> None:
    """Start one scan, which must list those of ``keys`` that exist throughout."""
    parts = [Call(client.name, "scan", key) for key in keys]
    call = Call(client.name, "scan", space.starting_with(prefix), parts=parts)

    def ended(outcome: str, listed: list[str] | None) -> None:
        checkers.scan_ended(call, outcome, set(space.encode_keys(listed or ())))

    checkers.call_began(call, STEP_S)
    _Steps(client, call, _scanned(_api(space), prefix), ended).go_on(None)


def _api(space: Space) -> Api:
    return Api(cluster_options("", None, "cbor", STEP_S, "raise"), space, Swallowed())


def _scanned(api: Api, prefix: str) -> Procedure[list[str]]:
    """List the keys with a prefix, as `Client.scan` does."""
    scanning = KeyScan(api, prefix, None, None)
    listed = []
    while not scanning.is_done:
        listed += yield from scanning.page()
    return listed


class _Steps:
    """``ended`` takes the outcome and the script's result."""

    def __init__(
        self,
        client: SimClient,
        call: Call,
        procedure: Procedure[Any],
        ended: Callable[[str, Any], None],
    ) -> None:
        self._client = client
        self._call = call
        self._procedure = procedure
        self._ended = ended

    def go_on(self, error: TierclusterError | None) -> None:
        try:
            step = self._procedure.send(None) if error is None else self._procedure.throw(error)
        except StopIteration as end:
            self._ended("ok", end.value)
        except TierclusterError:
            self._ended("unknown", None)
        else:
            self._carry_out(step)

    def _carry_out(self, step: Step) -> None:
        assert isinstance(step, Operation)
        asked = Call(self._client.name, f"step of {self._call.kind} {step.node or ''}", b"-step")
        self._client.begin(step, asked, STEP_S, self._step_ended)

    def _step_ended(self, step: Call) -> None:
        self.go_on(step.error)
