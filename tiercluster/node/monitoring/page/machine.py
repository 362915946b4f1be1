"""Merges the health checks and metrics of a machine's node processes into one HTTP response."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

Answers = Mapping[str, tuple[int, bytes] | None]  # status and body by node; None: no answer
# These describe the cluster, not the shard that reports them, so they get no shard label.
CLUSTER_WIDE_METRICS = frozenset(
    ("tiercluster_finding", "tiercluster_tier_state", "tiercluster_node_state")
)
_HELP_PREFIX = "# HELP "
_SAMPLE = re.compile(r"(\w+)(?:\{(.*)\})? (\S+)")


def verdict(answers: Answers, can_succeed: bool = True) -> tuple[int, bytes]:
    """Combine the shards' answers to /healthz or /readyz into the machine's answer.

    Args:
        answers: The HTTP status and body of each shard.
        can_succeed: If false, the status is 503 whatever the shards say.

    Returns:
        The status, and a body with a line for each shard. The status is 200 if any shard's is,
        because one failing shard must not take the others out of service.
    """
    lines = []
    is_any_shard_ok = False
    for node, answer in answers.items():
        if answer is None:
            body = b"is not responding\n"
        else:
            status, body = answer
            if status == 200:
                is_any_shard_ok = True
        lines.append(node.encode() + b": " + body)

    machine_status = 200 if can_succeed and is_any_shard_ok else 503
    return machine_status, b"".join(lines)


def merged_metrics(answers: Answers, restarts: Mapping[str, int], refused: int) -> bytes:
    """Merge the Prometheus metrics of a machine's shards (its node processes) into one page.

    Prometheus needs all lines of one metric (a "family") to be together. So the lines are regrouped
    by family, and each sample gets a ``shard`` label.

    Args:
        answers: The HTTP status and body of each shard.
        restarts: How often each shard's process was restarted.
        refused: How many connections the machine's own HTTP port has refused.
    """
    lines_by_family: dict[str | None, list[str]] = {}
    family = None
    for node, answer in answers.items():
        if answer is None:
            continue

        _status, body = answer
        for line in body.decode().splitlines():
            if line.startswith(_HELP_PREFIX):  # Each metric begins with "# HELP name text".
                family = line.removeprefix(_HELP_PREFIX).split()[0]

            is_same_for_all_shards = line.startswith("#") or family in CLUSTER_WIDE_METRICS
            merged_line = line if is_same_for_all_shards else _add_shard_label(line, node)
            lines_by_family.setdefault(family, []).append(merged_line)

    lines: list[str] = []
    for family_lines in lines_by_family.values():
        lines += dict.fromkeys(family_lines)  # Drop duplicates, but keep the order.
    lines += _machine_metrics(answers, restarts, refused)
    return "".join(f"{line}\n" for line in lines).encode()


def _add_shard_label(line: str, node: str) -> str:
    """Add a ``shard`` label to a Prometheus sample. Any other line becomes an empty line."""
    sample = _SAMPLE.fullmatch(line)
    if sample is None:
        return ""

    name, existing_labels, value = sample.groups()
    labels = f'shard="{node}"'
    if existing_labels:
        labels += f",{existing_labels}"
    return f"{name}{{{labels}}} {value}"


def _machine_metrics(answers: Answers, restarts: Mapping[str, int], refused: int) -> Iterator[str]:
    """Yield the lines of the metrics that the machine's parent process adds to its shards'."""
    yield from _family_header("shard_up", "gauge", "Whether this shard responded to the scrape")
    for node, answer in answers.items():
        yield f'tiercluster_shard_up{{shard="{node}"}} {int(answer is not None)}'

    yield from _family_header(
        "shard_restarts_total", "counter", "Number of times the shard's process was restarted"
    )
    for node in answers:
        yield f'tiercluster_shard_restarts_total{{shard="{node}"}} {restarts.get(node, 0)}'

    yield from _family_header(
        "http_clients_refused_total",
        "counter",
        "HTTP clients refused because the port was at its limits",
    )
    yield f"tiercluster_http_clients_refused_total {refused}"


def _family_header(name: str, kind: str, text: str) -> tuple[str, str]:
    """Return the HELP and TYPE lines that precede the samples of a metric."""
    return f"{_HELP_PREFIX}tiercluster_{name} {text}", f"# TYPE tiercluster_{name} {kind}"
