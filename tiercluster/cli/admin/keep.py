"""`tiercluster keep`: declares that a change cannot affect stored results, or takes that back."""

from __future__ import annotations

import os
import re
import shlex
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

import click

from tiercluster import connect
from tiercluster.cli.exit_codes import Code, Stop
from tiercluster.cli.invocation import invocation_of
from tiercluster.cli.options import json_flag, not_empty, reach_cache
from tiercluster.cli.rendering import print_json
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.catalog import kept
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.reports import escape_unprintable
from tiercluster.memoize.catalog.revisions import Change, Link, read_all
from tiercluster.memoize.keeping.review import Verdict
from tiercluster.memoize.keeping.wording import keep_command, name_of_function
from tiercluster.memoize.keys.errors import listed

from .reviews import (
    Reviews,
    Run,
    callee_name,
    configure_connect,
    namespace_flag,
    review_modules,
    since_flag,
)

_CHANGE_NAME = re.compile(r"(?P<prefix>[^{}:]+:)(?P<id>[0-9a-f]{10})")


class _Named(NamedTuple):
    """A change that the user has named, and the function that it belongs to."""

    name: str
    change_id: str
    catalog: Catalog
    run: Run


@click.command()
@click.argument("names", metavar="CHANGE...", nargs=-1, required=True)
@click.option(
    "--from",
    "modules",
    type=not_empty,
    multiple=True,
    metavar="MODULE",
    help="Import this module or script to find the change, as `outdated` has done.",
)
@since_flag
@click.option("--undo", is_flag=True, help="Stop keeping results across these changes.")
@namespace_flag
@reach_cache
@json_flag
@click.pass_context
def keep(
    ctx: click.Context,
    names: tuple[str, ...],
    modules: tuple[str, ...],
    since: str | None,
    undo: bool,
    namespace: str | None,
    as_json: bool,
) -> None:
    """Declare that a change cannot affect a function's results, so that they are hits again.

    Copy the command from below the diff that `tiercluster outdated` shows. It applies to everyone
    who has the same code and libraries. Arguments, files and any later edit still cause a
    recomputation. If you leave out a function, its callers are left out too.

    \b
    Example:
      tiercluster keep shop.reports.revenue:3f9a1c2b7d --from=shop.reports --since=HEAD
      tiercluster keep --undo shop.reports.revenue:3f9a1c2b7d
    """
    matches = []
    for name in dict.fromkeys(names):
        match = _CHANGE_NAME.fullmatch(name)
        if match is None:
            raise click.UsageError(
                f"{name!r} does not name a change. Copy the command from `tiercluster outdated`"
            )
        matches.append(match)
    environment = dict(os.environ)  # as the user's next command will have it
    configure_connect(ctx, namespace)

    # Imported functions know their own caches. Any other is in the cache of `connect`.
    reviews = review_modules(modules, since)
    catalogs = {
        each.subject.catalog.result_prefix: each.subject.catalog for each in reviews.reports
    }
    with ExitStack() as stack:
        wanted = []
        for match in matches:
            prefix = match["prefix"]
            if prefix in catalogs:
                wanted.append(
                    _Named(match[0], match["id"], catalogs[prefix], reviews.runners[prefix])
                )
                continue
            try:
                client = connect(directory=invocation_of(ctx).local, on_error="raise")
            except ValueError as error:  # The namespace or the credentials are invalid.
                raise Stop(Code.USAGE, str(error)) from error
            stack.enter_context(closing(client))
            catalog = Catalog(api_of(client), prefix)
            wanted.append(_Named(match[0], match["id"], catalog, runner_of(client)))

        left_out: dict[str, str] = {}
        outcomes: dict[str, str] = {}
        if undo:
            for each in wanted:
                undone = each.run(kept.undo(each.catalog, each.change_id))
                outcomes |= dict.fromkeys(undone, "No longer kept.")
        else:
            left_out = _find_callers_to_leave_out(wanted, reviews)
            wanted = [each for each in wanted if each.name not in left_out]
            outcomes = _keep_all(wanted, reviews)

        if as_json:
            print_json(
                {"undone": list(outcomes)}
                if undo
                else {"kept": list(outcomes), "left_out": left_out}
            )
            return
        reports = [
            (name_of_function(name.rpartition(":")[0]), outcome)
            for name, outcome in (outcomes | left_out).items()
        ]
        for function, outcome in dict.fromkeys(reports):
            click.echo(f"{escape_unprintable(function)}\n  {escape_unprintable(outcome)}\n")
        if undo:
            return

        names_by_command = defaultdict[str, list[str]](list)
        for each in wanted:
            names_by_command[keep_command(each.catalog.api, ["--undo"], environment)].append(
                each.name
            )
        for command, kept_names in names_by_command.items():
            click.echo(f"To undo this, run:\n  {command} {shlex.join(kept_names)}")


def _find_callers_to_leave_out(wanted: Sequence[_Named], reviews: Reviews) -> dict[str, str]:
    """Return why some changes are not kept: their functions call one that the user has left out."""
    names = {each.name for each in wanted}
    offered = [verdict for verdict in reviews.verdicts if verdict.keepable_change]
    accepted_functions = {_callee_name_of(each) for each in offered if each.name in names}
    declined_functions = set(map(_callee_name_of, offered)) - accepted_functions

    reasons = {}
    for verdict in offered:
        declined = sorted(declined_functions.intersection(verdict.present.uses.cached_functions))
        if verdict.name in names and declined:
            reason = f"Not kept, because it calls {listed(declined)}, which the command leaves out."
            reasons[str(verdict.name)] = reason
    return reasons


def _keep_all(wanted: Sequence[_Named], reviews: Reviews) -> dict[str, str]:
    """Keep these changes, and return what to tell the user about each."""
    verdicts = {verdict.name: verdict for verdict in reviews.verdicts}

    # Find every change before keeping any.
    changes = {}
    for each in wanted:
        verdict = verdicts.get(each.name)
        if verdict is None:
            changes[each.name] = _find_stored_change(each)
        elif verdict.keepable_change is not None:
            changes[each.name] = verdict.keepable_change
        else:
            inputs = f"a change to the {listed(list(verdict.tally.changed_inputs))} remains"
            raise Stop(
                Code.REFUSED, f"{each.name} cannot be kept: {(*verdict.refusals, inputs)[0]}"
            )

    # A caller's change rests on those of the functions that it calls, and is undone with them.
    for each in wanted:
        verdict = verdicts.get(each.name)
        callees = verdict.present.uses.cached_functions if verdict else ()
        for report in reviews.reports:
            catalog = report.subject.catalog
            if callee_name(catalog.result_prefix) in callees and catalog is not each.catalog:
                change_ids = [other.change_id for other in wanted if other.catalog is catalog]
                for change_id in (*change_ids, *report.kept_change_ids):
                    link = Link(change_id, each.catalog.result_prefix, each.change_id)
                    reviews.runners[catalog.result_prefix](kept.link_caller(catalog, link))

    outcomes = {}
    for each in wanted:
        verdict = verdicts.get(each.name)
        moved_from = verdict.moved_from if verdict else None
        each.run(kept.keep(each.catalog, changes[each.name], moved_from))
        outcomes[each.name] = "Kept."
        if verdict is None:
            continue

        # The present code now has results, so a commit with it is a base, even before it has run.
        each.run(kept.add_revision(each.catalog, verdict.present))
        tally = verdict.tally
        outcome = "Kept"
        if tally.saved < tally.loss.results:
            outcome += f" {tally.saved:,} of {tally.loss.results:,} results"
        if verdict.conditions:
            outcome += f", provided that {', and that '.join(verdict.conditions)}"
        outcomes[each.name] = f"{outcome}."
    return outcomes


def _callee_name_of(verdict: Verdict) -> str:
    return callee_name(verdict.subject.catalog.result_prefix)


def _find_stored_change(named: _Named) -> Change:
    """Return a change that is kept already, or that a warning or `explain` has offered."""
    entries = named.run(read_all(named.catalog.keys))
    changes: list[Change] = [*entries.kept.changes, *entries.history.entry.offers]
    for change in changes:
        if change.id == named.change_id:
            return change
    raise Stop(
        Code.NOT_FOUND,
        f"the change {named.name} was not found in the cache {named.catalog.api.store.location}. "
        "If the code or the libraries here differ from those that the command was made for, run "
        "`tiercluster outdated` again",
    )
