"""Writes what users see of a change. A `keep` command is only ever printed below this text."""

from __future__ import annotations

import os
import shlex
from collections.abc import Mapping, Sequence

from tiercluster.memoize.catalog.losses import describe_loss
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
    """Return the lines that show all of some changes since one base, and what each would cost."""
    lines = [f"Changes since {verdicts[0].old.base.title}:", ""]
    for difference in dict.fromkeys(each for verdict in verdicts for each in verdict.differences):
        lines += [f"  {difference.heading}", *(f"    {line}" for line in difference.lines), ""]

    for verdict in verdicts:
        tally = verdict.tally
        lines.append(name_of_function(verdict.subject.catalog.result_prefix))
        if verdict.moved_from is not None:
            lines.append(f"  was: {name_of_function(verdict.moved_from)}")
        changes = [str(each.new or each.old) for each in verdict.differences]
        changes += [*describe_upgrades(verdict), *tally.changed_inputs]
        lines += [f"  changed: {each}" for each in dict.fromkeys(changes)]

        lines.append(f"  That sets aside {describe_loss(tally.loss)}.")
        lines += [f"  Cannot be kept: {refusal}." for refusal in verdict.refusals]
        if not verdict.refusals and tally.saved < tally.loss.results:
            count = f"Only {tally.saved:,}" if tally.saved else "None"
            lines.append(f"  {count} of them can be kept, since their inputs have changed.")
        lines.append("")
    return [escape_unprintable(line.expandtabs(4)) for line in lines]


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
