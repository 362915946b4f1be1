"""The HTTP port of a machine that runs several nodes.

It answers a request by querying the nodes' own HTTP ports, which listen on loopback.
"""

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

CHECK_TIMEOUT_S = 0.5  # for a node to answer a check: Kubernetes waits for a second
ANSWER_TIMEOUT_S = 3.0  # for anything else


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
    # These paths query every node, with a thread for each, so serve one such request at a time.
    locks = {path: threading.Lock() for path in ("/metrics", "/healthz", "/readyz")}

    def respond(path: str, query: str) -> Response:
        """Combine all nodes' answers for metrics and health checks, and forward any other GET."""
        machine = view()
        if path not in locks:  # Any one node can answer this.
            target = quote(f"{path}?{query}", safe="/?=", errors="replace")
            return _forward_to_healthy_node(machine.ports, target)

        with locks[path]:
            if path == "/metrics":
                refused = counters[REFUSED]
                answers = _collect_metrics(machine.ports)
                return Response(200, merged_metrics(answers, machine.restarts, refused), METRICS)

            answers = ask_all(machine.ports, path, CHECK_TIMEOUT_S)
            # /readyz fails until the machine has finished starting, whatever its nodes answer.
            can_succeed = machine.is_ready or path == "/healthz"
            status, body = verdict(answers, can_succeed)
            return Response(status, body, TEXT)

    return handler_of(respond, counters)


def _collect_metrics(ports: Mapping[str, str]) -> Answers:
    """Fetch each node's own metrics, and the cluster-wide metrics from one of the nodes."""
    answers = dict(ask_all(ports, f"/metrics?{OWN_ONLY}", ANSWER_TIMEOUT_S))

    responsive_nodes = [node for node, answer in answers.items() if answer is not None]
    for node in responsive_nodes:
        response = _get(ports[node], "/metrics", ANSWER_TIMEOUT_S)
        if response is not None:
            answers[node] = (response.status, response.body)
            break
    return answers


def _forward_to_healthy_node(ports: Mapping[str, str], target: str) -> Response:
    """Forward a GET to the first healthy node and return its response, or 503 without one."""
    for address in ports.values():
        health = _get(address, "/healthz", CHECK_TIMEOUT_S)
        if health is None or health.status != 200:
            continue

        response = _get(address, target, ANSWER_TIMEOUT_S)
        if response is not None:
            return response

    return Response(503, b"no shard answers\n", TEXT)


def ask_all(ports: Mapping[str, str], target: str, timeout_s: float) -> Answers:
    """Send a GET to all nodes in parallel; return each one's status and body, or None."""
    answers: dict[str, tuple[int, bytes] | None] = dict.fromkeys(ports)

    def ask(node: str) -> None:
        response = _get(ports[node], target, timeout_s)
        if response is not None:
            answers[node] = (response.status, response.body)

    threads = [threading.Thread(target=ask, args=(node,), daemon=True) for node in ports]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return answers


def _get(address: str, target: str, timeout_s: float) -> Response | None:
    """Send a GET to one node; return None if it has no HTTP port yet, or does not answer."""
    if not address:
        return None

    connection = HTTPConnection(address, timeout=timeout_s)
    try:
        connection.request("GET", target)
        with connection.getresponse() as response:
            content_type = response.getheader("Content-Type", TEXT)
            return Response(response.status, response.read(), content_type)
    except OSError, HTTPException:
        return None
    finally:
        connection.close()
