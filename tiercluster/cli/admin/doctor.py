"""`tiercluster doctor`: find problems of this machine and the cluster, and advise what to do."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import click

from tiercluster.cli.connections import open_admin, read_view
from tiercluster.cli.exit_codes import START_OR_NAME, advice_on
from tiercluster.cli.invocation import Invocation, invocation_of
from tiercluster.cli.options import Location, json_flag, reach_cache
from tiercluster.cli.run.config import ConfigError, load
from tiercluster.client.admin import Admin
from tiercluster.cluster.protocol.node_status import NodeStatus
from tiercluster.common.addresses import port_problem
from tiercluster.common.credentials import VARIABLE, is_line
from tiercluster.errors import ProtocolError, TierclusterError
from tiercluster.node.monitoring.health.findings import FindingKind, Level, Topic, findings
from tiercluster.node.monitoring.health.machines import machines
from tiercluster.node.monitoring.health.view import View
from tiercluster.node.settings import NodeSettings
from tiercluster.node.workers.etcd_gateway import EtcdClient, EtcdLocation
from tiercluster.node.workers.resources import raise_limit
from tiercluster.platforms.processes import RUNS_NODES, open_file_limit
from tiercluster.tiermap import LOST, THIS_RELEASE, Event, TierMap, listed
from tiercluster.tiermap.etcd import EtcdError

from .diagnoses import FAIL, OK, WARN, Diagnosis, report

if RUNS_NODES:
    from tiercluster.cli.run import preflight

CLOCK_AHEAD_S = 2.0  # an event from further in the future means that clocks differ
LOSS_SHOWN_S = 7 * 86_400.0  # for how long a loss of values is reported
MAX_NODES_BEHIND = 12  # that are named, if all are older than this command
FEW_FILES = 1024
ENOUGH_FILES = 4096
DRAIN_FINDINGS = (
    FindingKind.DRAINING,
    FindingKind.NODE_DRAINED,
)  # these may be about all tiers of a node


@click.command()
@click.option(
    "--config",
    "file",
    type=Location(),
    envvar="TIERCLUSTER_CONFIG",
    metavar="FILE",
    help="Configuration file of the node on this machine.",
)
@reach_cache
@json_flag
@click.pass_context
def doctor(ctx: click.Context, file: Path | None, as_json: bool) -> None:
    """Diagnose problems with this machine and the cluster.

    Each check is reported as fail, warn or ok, with a suggested fix. Exits with code 1 if any check
    fails.

    To check a node's settings, credentials, data directory and ports as `start` does, run this
    command on the node's machine, with the node's --config file or environment variables. If no
    cluster responds, the default settings are checked.

    With --local, it checks the local cache instead: its directory, its whole database and the free
    space. Damaged values are removed, and a database with a damaged structure is set aside.

    \b
    Example:
      tiercluster doctor
      tiercluster doctor --config node.toml --cluster 10.0.0.1:7701
    """
    ctx.exit(report(_diagnose(invocation_of(ctx), file), as_json=as_json))


def _diagnose(invocation: Invocation, file: Path | None) -> Iterator[Diagnosis]:
    """Run all checks: of the local node's settings, of this machine, and of the cluster."""
    raise_limit()  # A node raises its limit on open files too, so check the raised limit.

    with open_admin(invocation) as admin:
        cluster_results = list(_query_and_diagnose_cluster(invocation, admin))
        responds = any(
            result.check == "cluster" and result.level == OK for result in cluster_results
        )
        if RUNS_NODES:
            yield from _diagnose_settings(file, invocation, admin, cluster_responds=responds)

    limit = open_file_limit()
    if limit:
        yield file_limit(limit)
    yield from cluster_results


def _diagnose_settings(
    file: Path | None, invocation: Invocation, admin: Admin, *, cluster_responds: bool
) -> Iterator[Diagnosis]:
    """Check the configuration of the node on this machine.

    If the user gave no configuration, the defaults are checked only when no cluster responds. They
    say nothing about a running cluster, but may explain why none has started.
    """
    environ = dict(os.environ)
    if VARIABLE in environ and is_line(environ[VARIABLE]):
        del environ[VARIABLE]  # A token holds a client's credentials, never a node's.
    try:
        effective = load(file, environ)
    except ConfigError as error:
        for problem in error.problems:
            yield Diagnosis(FAIL, "configuration", problem, "fix the configuration")
        return

    given = {name for name, origin in effective.origins.items() if origin != "default"}
    describes_node = file or given - {"credentials"}  # operators set that variable, too
    if cluster_responds and not describes_node:
        yield Diagnosis(
            OK, "configuration", "none given; to check a node's configuration, pass --config FILE"
        )
        return
    yield Diagnosis(OK, "configuration", str(file) if file else "defaults and environment")

    # The credentials in the environment may belong to an application. Treat them as the node's
    # only if the node is configured entirely through environment variables.
    settings = effective.settings
    if file or not describes_node:
        environ.pop(VARIABLE, None)
        with suppress(ConfigError):
            settings = load(file, environ).settings
    for diagnosis in diagnose_host(settings, admin):
        if diagnosis.check == "credentials" and invocation.credentials and not settings.credentials:
            advice = (
                "add the credentials to the node's configuration, or pass --credentials to "
                "`start` too"
            )
            text = "the node's configuration has no credentials setting"
            yield Diagnosis(WARN, "credentials", text, advice)
        else:
            yield diagnosis


def diagnose_host(settings: NodeSettings, admin: Admin) -> Iterator[Diagnosis]:
    """Check whether a node with these settings could run on this machine."""
    status = _status_at(admin, settings.address)
    if status is not None and (status.is_log_stuck or status.count("disk_stuck")):
        # Touching its directories would make this command hang, too.
        text = f"the settings of {status.id} were not checked, because its disk is stuck"
        yield Diagnosis(WARN, "data", text, "run `tiercluster doctor` again once the disk answers")
        return

    problems = list(preflight.problems(settings))
    for problem in problems:
        yield Diagnosis(
            FAIL, problem.check, problem.text, problem.advice or "fix this, or `start` will fail"
        )

    failed_checks = {problem.check for problem in problems}
    if "data" not in failed_checks:
        yield _diagnose_directory(settings.data, "data")
    for node in preflight.shard_settings(settings) or [settings]:
        if node.cold_dirs:
            yield _diagnose_directory(node.cold_directory, "cold_dir")
    # With faulty secrets, the check could send the password to etcd unencrypted.
    if settings.map and "etcd secrets" not in failed_checks:
        yield _diagnose_etcd(settings)

    running_node = status.id if status else None
    for port in preflight.ports(settings):
        is_first_shard = port.node in ("", settings.id)
        name = port.name if is_first_shard else f"{port.name} of {port.node}"
        yield _diagnose_port(name, port.address, running_node)


def _diagnose_etcd(settings: NodeSettings) -> Diagnosis:
    """Check that the etcd cluster which stores the tier map can be read."""
    location = EtcdLocation.parse(settings.map)
    gateway = EtcdClient(location, settings.map_secrets)
    try:
        gateway.check()
    except EtcdError as error:
        advice = "start etcd, or correct --map and --map-secrets"
        return Diagnosis(FAIL, "etcd", str(error), advice)
    finally:
        gateway.close()
    return Diagnosis(OK, "etcd", f"{', '.join(location.endpoints)}: readable")


def _diagnose_directory(directory: Path, setting: str) -> Diagnosis:
    """Check that a directory is writable, or can be created. ``setting`` names it in messages."""
    existing = directory
    flag = f"--{setting.replace('_', '-')}"
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            directory.stat()  # `exists` would hide all other errors too

        # The directory may not have been created yet, so test its nearest existing parent.
        existing = next(
            path for path in (directory, *directory.absolute().parents) if path.exists()
        )
        if not existing.is_dir():
            return Diagnosis(
                FAIL, setting, f"{existing} is not a directory", f"pass another {flag} DIR"
            )
        with tempfile.TemporaryFile(dir=existing):
            pass
    except OSError as error:
        text = f"cannot write to {existing}: {error.strerror}"
        return Diagnosis(
            FAIL, setting, text, f"give the node's user write access, or change {flag}"
        )

    verdict = "is writable" if existing == directory else "can be created"
    return Diagnosis(OK, setting, f"{directory} {verdict}")


def _status_at(admin: Admin, address: str) -> NodeStatus | None:
    """Return the status of the node that answers at this address; None if no node does."""
    try:
        return admin.status_of(address)
    except TierclusterError:
        return None


def _diagnose_port(name: str, address: str, running_node: str | None) -> Diagnosis:
    """Check that a port is free. It may be in use if the configured node is already running."""
    check = f"port {name}"
    problem = port_problem(address)
    if not problem:
        return Diagnosis(OK, check, f"{address} is free")
    if running_node:
        return Diagnosis(OK, check, f"{address} is in use; node {running_node} runs here")

    cause, _, _ = problem.partition(";")
    advice = (
        "if your node is already running on this port, check the --credentials of this command; "
        "otherwise, free the port or choose another"
    )
    return Diagnosis(FAIL, check, f"{address}: {cause}", advice)


def _query_and_diagnose_cluster(invocation: Invocation, admin: Admin) -> Iterator[Diagnosis]:
    """Check that the cluster responds at each given address, and then check its health."""
    try:
        view = read_view(admin)
        events = admin.events(0)
    except TierclusterError as error:
        advice = advice_on(error).removeprefix("; ") or START_OR_NAME
        if isinstance(error, ProtocolError):
            advice = "install the same version of tiercluster here and on the nodes"
        yield Diagnosis(FAIL, "cluster", str(error), advice)
        return

    tier_map = view.map
    member_addresses = {member.address for member in tier_map.members}
    for address in invocation.addresses:
        if address not in member_addresses and _status_at(admin, address) is None:
            advice = "remove it from --cluster, or check that machine"
            yield Diagnosis(WARN, "cluster", f"no response from {address}", advice)

    count = len(tier_map.present)
    noun = "member" if count == 1 else "members"
    yield Diagnosis(OK, "cluster", f"{tier_map.cluster}, {count} {noun}")
    yield from diagnose_cluster(view, events, time.time())
    yield from _diagnose_release(tier_map)


def _diagnose_release(tier_map: TierMap) -> Iterator[Diagnosis]:
    """Compare the nodes' release with this command's. Nodes that lag behind others are findings."""
    newest = tier_map.newest_release
    if newest is None:
        return

    if newest < THIS_RELEASE:
        nodes = listed((machine.name for machine in machines(tier_map)), MAX_NODES_BEHIND)
        text = f"this machine has tiercluster {THIS_RELEASE}, but {newest} is the latest on {nodes}"
        yield Diagnosis(WARN, "release", text, "upgrade the nodes before their clients")
    elif tier_map.is_upgraded_to(newest):
        yield Diagnosis(OK, "release", f"{newest} on all nodes")


def file_limit(limit: int) -> Diagnosis:
    """Check whether the limit on open files suffices for a node, which needs two per connection."""
    text = f"{limit} open files allowed on this machine"
    if limit < FEW_FILES:
        return Diagnosis(
            FAIL, "file limit", text, f"run `ulimit -n {ENOUGH_FILES}` before `tiercluster start`"
        )
    if limit < ENOUGH_FILES:
        return Diagnosis(
            WARN, "file limit", text, f"run `ulimit -n {ENOUGH_FILES}` if you expect many clients"
        )
    return Diagnosis(OK, "file limit", text)


def diagnose_cluster(view: View, events: Sequence[Event], now: float) -> Iterator[Diagnosis]:
    """Yield the results of all checks of a reachable cluster. ``now`` is a Unix time."""
    passed_checks = _healthy_messages(view)
    for finding in findings(view):
        check = finding.topic.format(finding.subject)
        passed_checks.pop(check, None)
        level = FAIL if finding.level >= Level.FAILURE else WARN
        yield Diagnosis(level, check, finding.text, finding.advice)

    for check, text in passed_checks.items():
        yield Diagnosis(OK, check, text)
    yield from _diagnose_earlier_losses(view, events, now)
    yield _diagnose_clock(events, now)


def _diagnose_earlier_losses(
    view: View, events: Iterable[Event], now: float
) -> Iterator[Diagnosis]:
    """Warn of recent losses of values that only the cluster's event history remembers.

    A node reports its own losses, but forgets them when it restarts.
    """
    latest_loss_by_node = {
        event.ref: event
        for event in events
        if event.to_state == LOST and now < event.time + LOSS_SHOWN_S
    }

    for node, event in latest_loss_by_node.items():
        status = view.statuses.get(node)
        if status is None or not status.count("costly_values_lost"):
            check = Topic.LOSSES.format(node)
            advice = "`tiercluster events` shows when the values were lost"
            yield Diagnosis(WARN, check, event.reason, advice)


def _healthy_messages(view: View) -> dict[str, str]:
    """Return the message to print for each check, in case that check has found no problem."""
    nodes_with_tier_problems: set[str] = set()
    nodes_with_problems: set[str] = set()
    for finding in findings(view):
        if finding.tier is not None or finding.kind in DRAIN_FINDINGS:
            nodes_with_tier_problems.update(finding.nodes)
        if finding.topic is Topic.NODE:
            nodes_with_problems.update(finding.nodes)

    messages = {Topic.QUORUM.value: f"yes, leader {view.leader or 'unknown'}"}
    for machine in machines(view.map):
        if not any(member.id in nodes_with_problems for member in machine.members):
            messages[Topic.NODE.format(machine.name)] = "UP and serving"
    messages[Topic.MAP_VERSION.value] = f"{view.map.version} on all nodes"
    messages[Topic.AGREEMENT.value] = "the tier maps match, and no stale replica was found"

    nodes_with_healthy_tiers = sorted(view.statuses.keys() - nodes_with_tier_problems)
    if nodes_with_healthy_tiers:
        messages["tiers"] = f"all in service on {listed(nodes_with_healthy_tiers)}"
    return messages


def _diagnose_clock(events: Iterable[Event], now: float) -> Diagnosis:
    """Warn if an event is dated in the future, which means that the machines' clocks differ."""
    latest = max(events, key=lambda event: event.time, default=None)
    ahead = latest.time - now if latest else 0.0
    if latest is None or ahead < CLOCK_AHEAD_S:
        return Diagnosis(
            OK, "clock", "no event in the cluster is dated ahead of this machine's clock"
        )
    advice = (
        "run NTP on all machines: expiry across restarts and event times rely on accurate clocks"
    )
    return Diagnosis(
        WARN, "clock", f"the clock of {latest.by} is {ahead:.0f} s ahead of this machine", advice
    )
