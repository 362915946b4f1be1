"""Writes what users see of a change. A `keep` command is only ever printed below this text."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence

from tiercluster.memoize.catalog.losses import add_losses, describe_loss
from tiercluster.memoize.catalog.reports import escape_unprintable, without_hash
from tiercluster.memoize.catalog.revisions import DependencyKind
from tiercluster.operations.local_directory import default_parent
from tiercluster.operations.options import arguments_of_environment
from tiercluster.procedures.api import Api
from tiercluster.values.keys import decode_text

from .review import Verdict

IF_HARMLESS = "If these changes cannot affect the results, run:"


def name_of_function(prefix: str) -> str:
    return without_hash(prefix.removesuffix(":"))


def describe_upgrades(verdict: Verdict) -> list[str]:
    """Name each changed library, as in "library pandas (from 3.0.1 to 3.1.0)"."""
    upgrades = verdict.change.upgrades if verdict.change else ()
    descriptions = [
        f"library {upgrade.dependency.name} (from {upgrade.old} to {upgrade.new})"
        for upgrade in upgrades
        if upgrade.dependency.kind is not DependencyKind.SOURCE  # which has a diff
    ]
    return list(dict.fromkeys(descriptions))  # A library may also be in a pickle.


def describe_changes(verdicts: Sequence[Verdict]) -> list[str]:
    """Return the lines that show all of some changes, and what they would cost each function."""
    # The calls of one function have several verdicts if they differ in their classes or imports.
    groups: dict[str, dict[str, list[Verdict]]] = {}
    for verdict in verdicts:
        by_function = groups.setdefault(verdict.old.base.title, {})
        by_function.setdefault(verdict.subject.catalog.result_prefix, []).append(verdict)

    lines = []
    for title, by_function in groups.items():
        lines += [f"Changes since {title}:", ""]
        at_base = [verdict for group in by_function.values() for verdict in group]
        for difference in dict.fromkeys(each for v in at_base for each in v.differences):
            lines += [f"  {difference.heading}", *(f"    {line}" for line in difference.lines), ""]
        for prefix, group in by_function.items():
            lines += [name_of_function(prefix), *_describe_function(group), ""]
    return [escape_unprintable(line.expandtabs(4)) for line in lines]


def _describe_function(verdicts: Sequence[Verdict]) -> list[str]:
    lines = [f"was: {name_of_function(each.moved_from)}" for each in verdicts if each.moved_from]
    for verdict in verdicts:
        changes = [str(each.new or each.old) for each in verdict.differences]
        changes += [*describe_upgrades(verdict), *verdict.tally.changed_inputs]
        lines += [f"changed: {each}" for each in changes]

    loss = add_losses(each.tally.loss for each in verdicts)
    lines.append(f"That sets aside {describe_loss(loss)}.")

    refusals = [refusal for verdict in verdicts for refusal in verdict.refusals]
    saved = sum(verdict.tally.saved for verdict in verdicts)
    if refusals:
        lines += [f"Cannot be kept: {refusal}." for refusal in refusals]
    elif saved < loss.results:
        count = f"Only {saved:,}" if saved else "None"
        lines.append(f"{count} of them can be kept, since their inputs have changed.")
    if saved and not refusals:
        conditions = [condition for verdict in verdicts for condition in verdict.conditions]
        lines += [f"They can be kept only if {condition}." for condition in conditions]
    return [f"  {line}" for line in dict.fromkeys(lines)]


def keep_command(api: Api, words: Sequence[str], variables: Mapping[str, str] = os.environ) -> str:
    """Return a `keep` command for a cache, with flags if ``variables`` name another one."""
    environment = arguments_of_environment(variables)
    flags = []

    namespace = decode_text(api.space.name)
    if namespace != environment.get("namespace", ""):
        flags.append(f"--namespace={namespace}")

    directory = api.store.directory
    if directory is None:
        if api.store.location != environment.get("nodes"):
            flags.append(f"--cluster={api.store.location}")
    elif "nodes" in environment or directory.parent != default_parent().resolve():
        flags.append(f"--local={directory.parent}")
    return shlex.join(["tiercluster", "keep", *words, *flags])
