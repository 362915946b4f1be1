"""The HTTP port of a machine with several nodes, which merges their loopback ports' answers."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from urllib.parse import quote

from tiercluster.node.monitoring.page.machine import Answers, merged_metrics, verdict
from tiercluster.node.monitoring.page.monitoring import OWN_ONLY

from .http import METRICS, REFUSED, TEXT, Response, handler_of

CHECK_S = 0.5  # for a node to answer a check: Kubernetes waits for a second
ANSWER_S = 3.0  # for anything else


@dataclass(frozen=True, slots=True)
class MachineView:
    """What a machine's supervisor knows about its nodes.

    Attributes:
        ports: The HTTP address of each node; empty while the node has none.
        restarts: How often each node has been restarted.
        is_ready: Whether all nodes have become ready.
    """

    ports: Mapping[str, str] = field(default_factory=dict)
    restarts: Mapping[str, int] = field(default_factory=dict)
    is_ready: bool = False


def machine_handler(
    view: Callable[[], MachineView], counters: Counter[str]
) -> type[BaseHTTPRequestHandler]:
    """Return the request handler's class for the machine's HTTP port.

    Args:
        view: Returns the current state of the nodes. It is called from the handlers' threads.
        counters: The port's counters, in which refused requests are counted.
    """
    asking = {path: threading.Lock() for path in ("/metrics", "/healthz", "/readyz")}

    def respond(path: str, query: str) -> Response:
        machine = view()
        if path not in asking:
            return _of_any(machine.ports, quote(f"{path}?{query}", "/?=", errors="replace"))
        with asking[path]:  # each takes a thread for every node
            if path == "/metrics":
                answers = _metrics(machine.ports)
                return 200, merged_metrics(answers, machine.restarts, counters[REFUSED]), METRICS
            answers = ask_all(machine.ports, path, CHECK_S)
        return *verdict(answers, machine.is_ready or path == "/healthz"), TEXT

    return handler_of(respond, counters)


def _metrics(ports: Mapping[str, str]) -> Answers:
    """Fetch each node's own metrics, and from one node also those about all members."""
    answers = dict(ask_all(ports, f"/metrics?{OWN_ONLY}", ANSWER_S))
    for node in (node for node, answer in answers.items() if answer):
        if whole := _get(ports[node], "/metrics", ANSWER_S):
            answers[node] = whole[:2]
            break
    return answers


def _of_any(ports: Mapping[str, str], target: str) -> Response:
    """Forward a GET to the first healthy node and return its response, or 503 without one."""
    for address in ports.values():
        alive = _get(address, "/healthz", CHECK_S)
        if alive and alive[0] == 200 and (response := _get(address, target, ANSWER_S)):
            return response
    return 503, b"no shard answers\n", TEXT


def ask_all(ports: Mapping[str, str], target: str, timeout_s: float) -> Answers:
    """Send a GET to all nodes in parallel; return each one's status and body, or None."""
    answers: dict[str, tuple[int, bytes] | None] = dict.fromkeys(ports)

    def ask(node: str) -> None:
        response = _get(ports[node], target, timeout_s)
        answers[node] = response[:2] if response else None

    threads = [threading.Thread(target=ask, args=(node,), daemon=True) for node in ports]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return answers


def _get(address: str, target: str, timeout_s: float) -> Response | None:
    if not address:
        return None
    connection = HTTPConnection(address, timeout=timeout_s)
    try:
        connection.request("GET", target)
        with connection.getresponse() as response:
            return response.status, response.read(), response.getheader("Content-Type", TEXT)
    except (OSError, HTTPException):
        return None
    finally:
        connection.close()
