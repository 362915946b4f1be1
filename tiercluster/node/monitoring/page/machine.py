"""Merges the health checks and metrics of a machine's node processes into one HTTP response."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

Answers = Mapping[str, tuple[int, bytes] | None]  # status and body by node; None: no answer
# These describe the cluster and not the node that says so. They get no label, and appear once.
OF_THE_CLUSTER = frozenset(
    ("tiercluster_finding", "tiercluster_tier_state", "tiercluster_node_state")
)
_HELP = "# HELP "
_SAMPLE = re.compile(r"(\w+)(?:\{(.*)\})? (\S+)")


def verdict(answers: Answers, is_possible: bool = True) -> tuple[int, bytes]:
    """Combine the shards' answers to /healthz or /readyz into the machine's answer.

    Args:
        answers: The HTTP status and body of each shard.
        is_possible: If false, the status is 503 whatever the shards say.

    Returns:
        The status, and a body with a line for each shard. The status is 200 if any shard's is,
        because one failing shard must not take the others out of service.
    """
    lines = (
        node.encode() + b": " + (answer[1] if answer else b"is not responding\n")
        for node, answer in answers.items()
    )
    is_well = is_possible and any(answer and answer[0] == 200 for answer in answers.values())
    return 200 if is_well else 503, b"".join(lines)


def merged_metrics(answers: Answers, restarts: Mapping[str, int], refused: int) -> bytes:
    """Merge the shards' /metrics, so that each family appears once, with a ``shard`` label.

    Args:
        answers: The HTTP status and body of each shard.
        restarts: How often each shard's process was restarted.
        refused: How many connections the machine's own HTTP port has refused.
    """
    families: dict[str, dict[str, None]] = {}
    family = ""
    for node, answer in answers.items():
        if not answer:
            continue
        for line in answer[1].decode().splitlines():
            if line.startswith(_HELP):
                family = line.split()[2]
            is_plain = line.startswith("#") or family in OF_THE_CLUSTER
            families.setdefault(family, {})[line if is_plain else _labelled(line, node)] = None
    lines = [line for family_lines in families.values() for line in family_lines]
    return "".join(f"{line}\n" for line in (*lines, *_own(answers, restarts, refused))).encode()


def _labelled(line: str, node: str) -> str:
    sample = _SAMPLE.fullmatch(line)
    if sample is None:
        return ""
    name, labels, value = sample.groups()
    return f'{name}{{shard="{node}"{"," if labels else ""}{labels or ""}}} {value}'


def _own(answers: Answers, restarts: Mapping[str, int], refused: int) -> Iterator[str]:
    yield from _head("shard_up", "gauge", "Whether this shard responded to the scrape")
    for node, answer in answers.items():
        yield f'tiercluster_shard_up{{shard="{node}"}} {int(answer is not None)}'
    yield from _head(
        "shard_restarts_total", "counter", "Number of times the shard's process was restarted"
    )
    for node in answers:
        yield f'tiercluster_shard_restarts_total{{shard="{node}"}} {restarts.get(node, 0)}'
    yield from _head(
        "http_clients_refused_total",
        "counter",
        "HTTP clients refused because the port was at its limits",
    )
    yield f"tiercluster_http_clients_refused_total {refused}"


def _head(name: str, kind: str, text: str) -> tuple[str, str]:
    return f"{_HELP}tiercluster_{name} {text}", f"# TYPE tiercluster_{name} {kind}"
