"""`tiercluster outdated`: shows what has changed since results were stored, and what that costs."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import click
from click.core import ParameterSource

from tiercluster.cli.exit_codes import Code
from tiercluster.cli.invocation import CLUSTER_META, invocation_of
from tiercluster.cli.options import Seconds, json_flag, reach_cache
from tiercluster.cli.rendering import print_json
from tiercluster.memoize.catalog.losses import add_losses, describe_loss
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.memoize.keeping import wording
from tiercluster.memoize.keeping.review import Verdict
from tiercluster.values.keys import decode_text

from .reviews import Reviews, configure_connect, namespace_flag, review_modules, since_flag


@click.command()
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
@since_flag
@click.option(
    "--min-cost",
    type=Seconds(min=0),
    default=0.0,
    metavar="TIME",
    help="Ignore a change whose results took less than this in all, such as 1m.",
)
@namespace_flag
@reach_cache
@json_flag
@click.pass_context
def outdated(
    ctx: click.Context,
    modules: tuple[str, ...],
    since: str | None,
    min_cost: float,
    namespace: str | None,
    as_json: bool,
) -> None:
    """Show what has changed since results were stored, and which would be computed again.

    Each MODULE is a module, a package, or the path of a script. It is imported, but no cached
    function runs. The exit code is 1 if results are set aside, and 7 if some cannot be judged or
    none were found.

    \b
    Example:
      tiercluster outdated shop.reports
      tiercluster outdated shop train.py --since origin/main --min-cost 1m
    """
    configure_connect(ctx, namespace)
    reviews = review_modules(modules, since)
    verdicts = [each for each in reviews.verdicts if each.tally.loss.cost_s >= min_cost]
    cache_flags = _given_cache_flags(ctx, namespace)

    def command_for(accepted: Sequence[Verdict]) -> str | None:
        if not accepted[0].keepable_change:
            return None
        names = dict.fromkeys(str(verdict.name) for verdict in accepted)
        flags = [f"--from={module}" for module in modules]
        bases = {verdict.old.base.since for verdict in accepted} - {None}
        if len(bases) == 1:  # Otherwise the command finds the base of each function again.
            flags.append(f"--since={bases.pop()}")
        return shlex.join(["tiercluster", "keep", *names, *flags, *cache_flags])

    # A command accepts exactly what stands above it, so what cannot be kept is shown apart. After a
    # merge, a function has a base on each side, and the user may accept only one.
    sections = defaultdict[int | None, list[Verdict]](list)
    bases_by_function = defaultdict[str, list[str | None]](list)
    for verdict in sorted(verdicts, key=lambda each: each.keepable_change is not None):
        if verdict.keepable_change is None:
            sections[None].append(verdict)
            continue
        bases = bases_by_function[verdict.subject.catalog.result_prefix]
        if verdict.old.base.since not in bases:
            bases.append(verdict.old.base.since)
        sections[bases.index(verdict.old.base.since)].append(verdict)

    elsewhere = reviews.elsewhere
    hints = []
    for since_other, base in {each.old.base.since: each.old.base for each in elsewhere}.items():
        total = add_losses(
            each.tally.loss for each in elsewhere if each.old.base.since == since_other
        )
        words = ["tiercluster", "outdated", *modules, f"--since={base.since}", *cache_flags]
        hints.append(
            f"This code does not use {describe_loss(total)}, from {base.title}. To see that "
            f"change, run: {shlex.join(words)}"
        )

    if as_json:
        commands = list(filter(None, map(command_for, sections.values())))
        print_json(
            {
                "outdated": [_document_of(each, command_for([each])) for each in verdicts],
                "unjudged": [{"name": name, "reason": reason} for name, reason in reviews.doubts],
                "keep_command": " && ".join(commands) or None,
                "hints": hints,
                "caches": list(reviews.caches),
                "examined": reviews.examined,
            }
        )
    else:
        lines = [_summarize(reviews), ""]
        lines += [f"Cannot judge {name}: {reason}." for name, reason in reviews.doubts]
        lines += [*hints, ""] if hints or reviews.doubts else []
        for section in sections.values():
            lines += wording.describe_changes(section)
            if command := command_for(section):
                lines += [wording.IF_HARMLESS, f"  {command}", ""]

        if reviews.examined and not verdicts:
            is_all = not (reviews.doubts or reviews.verdicts or hints)
            lines.append("Nothing is outdated." if is_all else "Nothing else is outdated.")
        click.echo("\n".join(map(escape_unprintable, lines)).rstrip())

    if verdicts:
        ctx.exit(Code.FAILED)
    ctx.exit(Code.CANNOT_JUDGE if reviews.doubts or not reviews.examined else Code.DONE)


def _summarize(reviews: Reviews) -> str:
    if not reviews.caches:
        return "Examined nothing: these modules have no cached function without key=."
    caches = " and ".join(reviews.caches)
    if not reviews.examined:
        return f"Examined no results in {caches}. Check that your programs use this cache."
    noun = "result" if reviews.examined == 1 else "results"
    return f"Examined {reviews.examined:,} {noun} in {caches}."


def _given_cache_flags(ctx: click.Context, namespace: str | None) -> list[str]:
    """Repeat the flags that have chosen this command's cache."""
    flags = [] if namespace is None else [f"--namespace={namespace}"]
    local = invocation_of(ctx).local
    if local is not None:
        return [*flags, f"--local={local}"]

    root = ctx.find_root()
    cluster = ctx.meta.get(CLUSTER_META)
    if cluster is None and root.get_parameter_source("cluster") is ParameterSource.COMMANDLINE:
        cluster = root.params["cluster"]
    return flags if cluster is None else [*flags, f"--cluster={cluster}"]


def _document_of(verdict: Verdict, command: str | None) -> dict[str, Any]:
    catalog = verdict.subject.catalog
    return {
        "namespace": decode_text(catalog.api.space.name),
        "function": catalog.result_prefix.removesuffix(":"),
        "change": verdict.name,
        "since": verdict.old.base.since,
        "diffs": {each.heading: list(each.lines) for each in verdict.differences},
        "libraries": wording.describe_upgrades(verdict),
        "inputs": list(verdict.tally.changed_inputs),
        "refusals": list(verdict.refusals),
        "results": verdict.tally.loss.results,
        "cost_s": verdict.tally.loss.cost_s,
        "keep_command": command,
    }
