"""`tiercluster outdated` and `keep`: the price of a change, and declaring the change harmless."""

from __future__ import annotations

import os
import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

from tiercluster import connect
from tiercluster.cli.exit_codes import Code, Stop, print_note
from tiercluster.cli.invocation import CLUSTER_META, LOCAL_META, invocation_of
from tiercluster.cli.options import Seconds, json_flag, not_empty, reach_cache
from tiercluster.cli.rendering import print_json
from tiercluster.client.setup import api_of, runner_of
from tiercluster.memoize.calls.cached_calls import CachedCalls
from tiercluster.memoize.calls.changes import (
    describe_change,
    describe_upgrades,
    is_global,
    why_not_keepable,
)
from tiercluster.memoize.calls.history import describe_loss, keep_command
from tiercluster.memoize.calls.outdated import Outdated, Unjudged, Verdict
from tiercluster.memoize.catalog import kept
from tiercluster.memoize.catalog.catalog import Catalog
from tiercluster.memoize.catalog.reports import escape_unprintable, without_hash
from tiercluster.memoize.catalog.revisions import Change, read_history_and_kept
from tiercluster.operations.steps import Procedure
from tiercluster.values.keys import decode_text

from . import user_code

_CHANGE_NAME = re.compile(r"(?P<prefix>[^{}:]+:)(?P<id>[0-9a-f]{10})")

namespace_flag = click.option(
    "--namespace",
    metavar="NAME",
    help="The namespace of the results. [env: TIERCLUSTER_NAMESPACE]",
)


class _Cached(NamedTuple):
    """A function's catalog, and what carries out procedures on its cache."""

    catalog: Catalog
    run: Callable[[Procedure[Any]], Any]


@click.command()
@click.argument("modules", metavar="MODULE...", nargs=-1, required=True)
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
    min_cost: float,
    namespace: str | None,
    as_json: bool,
) -> None:
    """Show which stored results the present code and libraries would compute again.

    Each MODULE is a module, a package, or the path of a script. It is imported, but no cached
    function runs. The exit code is 1 if anything is outdated.

    \b
    Example:
      tiercluster outdated shop.reports
      tiercluster outdated shop train.py --min-cost 1m
    """
    _configure_connect(ctx, namespace)

    found: list[Outdated] = []
    unjudged: list[tuple[str, str]] = []
    for loaded in user_code.load(modules):
        unjudged += loaded.interruptions.items()
        for _, verdict in _judge(loaded, counts=True):
            if isinstance(verdict, Unjudged):
                unjudged.append((_function_name(verdict.catalog), verdict.reason))
            elif verdict.loss is not None and verdict.loss.cost_s >= min_cost:
                found.append(verdict)
    unjudged += user_code.find_undefined(modules)

    sources = [f"--from={module}" for module in modules] + _given_cache_flags(ctx, namespace)

    def command_for(verdicts: Sequence[Outdated]) -> str | None:
        names = [
            kept.name_of_change(verdict.catalog, verdict.change)
            for verdict in verdicts
            if why_not_keepable(verdict.change) is None
        ]
        return (
            shlex.join(["tiercluster", "keep", *dict.fromkeys(names), *sources]) if names else None
        )

    # Results from before yet another change may be wrong, so each gets a command of its own.
    command = command_for([verdict for verdict in found if verdict.is_latest])

    if as_json:
        print_json(
            {
                "outdated": [_document_of(each, command_for([each])) for each in found],
                "unjudged": [{"name": name, "reason": reason} for name, reason in unjudged],
                "keep_command": command,
            }
        )
    else:
        for verdict in found:
            assert verdict.loss is not None
            lines = [f"{describe_loss(verdict.loss)}."]
            if obstacle := why_not_keepable(verdict.change):
                lines.append(f"{obstacle}.")
            elif not verdict.is_latest:
                lines.append(
                    f"These are from older code. To keep them too: {command_for([verdict])}"
                )
            _print_change(verdict.catalog, verdict.change, lines)

        for name, reason in unjudged:
            click.echo(escape_unprintable(f"Cannot judge {name}: {reason}."))
        if command:
            click.echo(f"If these changes cannot affect the results, run:\n  {command}")
        elif not found:
            print_note("Nothing else is outdated." if unjudged else "Nothing is outdated.")
    ctx.exit(Code.FAILED if found else Code.DONE)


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
@click.option("--undo", is_flag=True, help="Stop keeping results across these changes.")
@namespace_flag
@reach_cache
@json_flag
@click.pass_context
def keep(
    ctx: click.Context,
    names: tuple[str, ...],
    modules: tuple[str, ...],
    undo: bool,
    namespace: str | None,
    as_json: bool,
) -> None:
    """Declare that a change cannot affect a function's results, so that they are hits again.

    Copy the command from `tiercluster outdated`, or from a warning. It applies to everyone who has
    the same code and libraries. Arguments, files and any later edit still cause a recomputation.

    \b
    Example:
      tiercluster keep shop.reports.revenue:3f9a1c2b7d --from=shop.reports
      tiercluster keep --undo shop.reports.revenue:3f9a1c2b7d
    """
    wanted = {name: _CHANGE_NAME.fullmatch(name) for name in names}
    for name, match in wanted.items():
        if match is None:
            raise click.UsageError(
                f"{name!r} does not name a change. Copy the command from `tiercluster outdated`"
            )
    environment = dict(os.environ)  # as the user's next command will have it
    _configure_connect(ctx, namespace)

    # Imported functions know their own caches, and their changes need not be in those yet.
    functions: dict[str, _Cached] = {}
    changes: dict[str, tuple[_Cached, Change]] = {}
    for loaded in user_code.load(modules):
        for runner in loaded.functions:
            if isinstance(runner.calls, CachedCalls):
                catalog = runner.calls.catalog
                functions[catalog.result_prefix] = _Cached(catalog, partial(user_code.run, runner))
        for function, verdict in _judge(loaded, counts=False):
            if isinstance(verdict, Outdated):
                name = kept.name_of_change(verdict.catalog, verdict.change)
                changes[name] = function, verdict.change

    with ExitStack() as stack:
        # Find every change before keeping any.
        for name, match in wanted.items():
            if match is not None and name not in changes:
                function = functions.get(match["prefix"]) or _open(ctx, match["prefix"], stack)
                changes[name] = function, _find_stored_change(function, match["id"])

        for name in wanted:
            function, change = changes[name]
            if undo:
                function.run(kept.undo(function.catalog, change.id))
            elif obstacle := why_not_keepable(change):
                raise Stop(Code.REFUSED, f"{name}: {obstacle}")
            else:
                function.run(kept.keep(function.catalog, change))

            if not as_json:
                _print_change(function.catalog, change, ["No longer kept." if undo else "Kept."])

        # A caller's results are kept by a change of its own, so undo all of them together.
        if not (undo or as_json):
            names_by_command = defaultdict[str, list[str]](list)
            for name in wanted:
                api = changes[name][0].catalog.api
                names_by_command[keep_command(api, ["--undo"], environment)].append(name)
            for command, undone in names_by_command.items():
                click.echo(f"To undo this, run:\n  {command} {shlex.join(undone)}")
    if as_json:
        print_json({"undone" if undo else "kept": list(wanted)})


def _configure_connect(ctx: click.Context, namespace: str | None) -> None:
    """Make `connect` follow this command's flags, by way of the environment."""
    is_local = LOCAL_META in ctx.meta
    invocation = invocation_of(ctx)
    settings = {
        "TIERCLUSTER_CLUSTER": ctx.meta.get(CLUSTER_META) or ctx.find_root().params["cluster"],
        "TIERCLUSTER_CREDENTIALS": invocation.credentials,
        "TIERCLUSTER_PROXY": invocation.proxy,
        "TIERCLUSTER_NAMESPACE": namespace,
    }
    os.environ.update({name: str(value) for name, value in settings.items() if value is not None})
    if is_local:
        os.environ.pop("TIERCLUSTER_CLUSTER", None)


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


def _judge(loaded: user_code.Loaded, *, counts: bool) -> Iterator[tuple[_Cached, Verdict]]:
    for runner in loaded.functions:
        if isinstance(runner.calls, CachedCalls):
            run = partial(user_code.run, runner)
            for verdict in run(runner.calls.find_outdated(counts=counts)):
                yield _Cached(verdict.catalog, run), verdict


def _open(ctx: click.Context, prefix: str, stack: ExitStack) -> _Cached:
    """Open the catalog of a function that was not imported, in the cache of `connect`."""
    try:
        client = connect(directory=invocation_of(ctx).local, on_error="raise")
    except ValueError as error:  # The namespace is invalid, or the credentials are unreadable.
        raise Stop(Code.USAGE, str(error)) from error
    stack.enter_context(closing(client))
    return _Cached(Catalog(api_of(client), prefix), runner_of(client))


def _find_stored_change(function: _Cached, change_id: str) -> Change:
    """Return a change that is kept already, or that a warning or `explain` has offered."""
    history, kept_list = function.run(read_history_and_kept(function.catalog.keys))
    for change in (*kept_list.changes, *history.entry.offers):
        if change.id == change_id:
            found: Change = change
            return found
    raise Stop(
        Code.NOT_FOUND,
        f"the change {function.catalog.result_prefix}{change_id} was not found in the cache "
        f"{function.catalog.api.store.location}. If the code or the libraries here differ from "
        "those that the command was made for, run `tiercluster outdated` again",
    )


def _function_name(catalog: Catalog) -> str:
    return without_hash(catalog.result_prefix.removesuffix(":"))


def _print_change(catalog: Catalog, change: Change, remarks: Sequence[str]) -> None:
    lines = [f"  changed: {description}" for description in describe_change(change)]
    lines += [f"  {remark}" for remark in remarks]
    for line in (_function_name(catalog), *lines, ""):
        click.echo(escape_unprintable(line))


def _document_of(verdict: Outdated, command: str | None) -> dict[str, Any]:
    change = verdict.change
    assert verdict.loss is not None
    return {
        "namespace": decode_text(verdict.catalog.api.space.name),
        "function": verdict.catalog.result_prefix.removesuffix(":"),
        "change": kept.name_of_change(verdict.catalog, change),
        "code": [label for label in change.labels if not is_global(label)],
        "globals": [label for label in change.labels if is_global(label)],
        "libraries": describe_upgrades(change.upgrades),
        "results": verdict.loss.results,
        "cost_s": verdict.loss.cost_s,
        "keep_command": command,
    }
