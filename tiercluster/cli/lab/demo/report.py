"""Reports the demo's measurements and its verdict, as JSON or as tables."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

import click

from tiercluster.cli.admin.events import print_events
from tiercluster.cli.lab.load import Tally, total
from tiercluster.cli.rendering import print_table
from tiercluster.tiermap import Event, event_to_json

from .traffic import PHASES, REQUEST_S

_LABELS = {
    "break_to_first_error": "time from disk failure to first error",
    "first_error_to_commit": "time from first error to failover",
    "first_error_to_last_client": "time from first error until all clients rerouted",
    "healed_to_enabled": "time from repair until back in service",
}


@dataclass(frozen=True, slots=True)
class DemoTimes:
    """When each step of the failover happened, in monotonic seconds; None if it did not.

    Attributes:
        broken: The demo broke the disk.
        first_error: The first operation on the tier failed.
        committed: The tier map showed the tier as out of service.
        routed: A time for each client that has stopped using the tier.
        healed: The demo repaired the disk.
        enabled: The tier map showed the tier as UP again.
    """

    broken: float
    first_error: float | None = None
    committed: float | None = None
    routed: tuple[float, ...] = ()
    healed: float | None = None
    enabled: float | None = None

    def figures(self, clients: int) -> dict[str, float | None]:
        """Return the seconds between the steps of the failover; None where a step is missing."""
        last = max(self.routed) if len(self.routed) == clients else None
        return {
            "break_to_first_error": _seconds_between(self.broken, self.first_error),
            "first_error_to_commit": _seconds_between(self.first_error, self.committed),
            "first_error_to_last_client": _seconds_between(self.first_error, last),
            "healed_to_enabled": _seconds_between(self.healed, self.enabled),
        }


def _seconds_between(start: float | None, end: float | None) -> float | None:
    return None if start is None or end is None else round(max(0.0, end - start), 4)


@dataclass(frozen=True, slots=True)
class CostlyResults:
    """Counts that show whether the expensive results have survived the demo.

    Attributes:
        stored: The costly results that were stored.
        kept_during: How many were readable while the disk was broken.
        kept_after: How many were readable at the end.
        cheap_evicted: The cheap results that the full disks evicted instead.
    """

    stored: int
    kept_during: int = 0
    kept_after: int = 0
    cheap_evicted: int = 0

    @property
    def lost(self) -> int:
        return self.stored - min(self.kept_during, self.kept_after)


@dataclass(frozen=True, slots=True)
class DemoReport:
    """All measurements of the demo, and the committed events of the tier that it broke."""

    fault: str
    ref: str
    trace_requests: int
    clients: int
    phases: dict[str, Tally]
    phase_seconds: dict[str, float]
    moments: DemoTimes
    costly: CostlyResults
    events: tuple[Event, ...]

    @property
    def total(self) -> Tally:
        return total(self.phases.values())

    @property
    def is_good(self) -> bool:
        """Whether all reads were right, no costly result was lost, and the tier recovered."""
        return not self.problems()

    def problems(self) -> list[str]:
        """Return a message for each way in which the demo has failed; none if it succeeded."""
        totals = self.total
        figures = self.moments.figures(self.clients)
        checks: Sequence[tuple[bool, str]] = (
            (totals.reads == 0, "nothing was read"),
            (totals.failed_reads > 0, f"{totals.failed_reads} reads failed"),
            (totals.wrong > 0, f"{totals.wrong} reads were stale"),
            (self.costly.cheap_evicted == 0, "the disks were never full"),
            (self.costly.lost > 0, f"{self.costly.lost} expensive results were lost"),
            (self.moments.committed is None, f"{self.ref} never failed over"),
            (figures["first_error_to_last_client"] is None, "a client kept using the broken tier"),
            (self.moments.enabled is None, f"{self.ref} never recovered"),
        )
        return [message for has_failed, message in checks if has_failed]

    def document(self) -> dict[str, Any]:
        """Build the output of ``--json``."""
        totals = self.total
        return {
            "ok": self.is_good,
            "problems": self.problems(),
            "fault": {"ref": self.ref, "how": self.fault},
            "trace": {"name": "web07", "requests": self.trace_requests},
            "clients": self.clients,
            "reads": totals.reads,
            "writes": totals.writes + totals.failed_writes,
            "failed_reads": totals.failed_reads,
            "stale_reads": totals.wrong,
            "failed_writes": totals.failed_writes,
            "costly_results": asdict(self.costly),
            "seconds": self.moments.figures(self.clients),
            "phases": {name: self._summarize_phase(name) for name in PHASES},
            "events": [event_to_json(event) for event in self.events],
        }

    def _summarize_phase(self, name: str) -> dict[str, Any]:
        """Return the duration, throughput, hit ratio and read latencies of one phase."""
        tally = self.phases[name]
        seconds = self.phase_seconds[name]
        return {
            "seconds": round(seconds, 2),
            "reads": tally.reads,
            "reads_per_s": round(tally.reads / seconds) if seconds else 0,
            "hit_ratio": round(tally.hits / max(1, tally.reads), 4),
            "read_p50_us": round(tally.reads_took.percentile(50) * 1e6),
            "read_p99_us": round(tally.reads_took.percentile(99) * 1e6),
        }


def print_report(report: DemoReport) -> None:
    """Print the demo's measurements as tables, followed by the committed events and the verdict."""
    document = report.document()
    print_table(
        ("phase", "#seconds", "#reads", "#reads/s", "#hit ratio", "#p50", "#p99"),
        [_phase_row(name, document["phases"][name]) for name in PHASES],
    )

    click.echo()
    print_table(("measured", "#"), _measurement_rows(report, document))
    pace = f"at most {1 / REQUEST_S:.0f} times per second, to leave CPU time for the nodes"
    click.echo(f"\nEach client sent requests {pace};\nuse `tiercluster bench` to measure speed.")

    click.echo("\nRaft committed these changes to the tier map (`tiercluster events`):")
    print_events(report.events)

    click.echo()
    for problem in report.problems():
        click.echo(f"FAILED: {problem}")
    if report.is_good:
        click.echo("No read failed or was stale, and the tier failed over and recovered.")
        click.echo(
            f"Although its disks were full, the cluster kept all {report.costly.stored} expensive "
            "results."
        )


def _phase_row(name: str, phase: dict[str, Any]) -> tuple[object, ...]:
    """Format the measurements of one phase of the demo as a table row."""
    return (
        name,
        phase["seconds"],
        phase["reads"],
        phase["reads_per_s"],
        f"{phase['hit_ratio']:.1%}",
        f"{phase['read_p50_us']} us",
        f"{phase['read_p99_us']} us",
    )


def _measurement_rows(report: DemoReport, document: dict[str, Any]) -> list[tuple[object, ...]]:
    """Return a label and a value for each count and each duration that the demo measured."""
    costly = report.costly
    counts: list[tuple[object, ...]] = [
        (
            "expensive results kept while the disk was down",
            f"{costly.kept_during} of {costly.stored}",
        ),
        ("expensive results kept at the end", f"{costly.kept_after} of {costly.stored}"),
        ("cheap results evicted to make room", costly.cheap_evicted),
        ("failed reads", document["failed_reads"]),
        ("stale reads", document["stale_reads"]),
        ("reads, writes", f"{document['reads']}, {document['writes']}"),
        ("writes retried", document["failed_writes"]),
    ]
    times = [
        (_LABELS[name], "never" if seconds is None else f"{seconds:.3f} s")
        for name, seconds in report.moments.figures(report.clients).items()
    ]
    return [*counts, *times]
