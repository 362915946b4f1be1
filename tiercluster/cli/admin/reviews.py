"""Reviews all cached functions in a user's modules, for `outdated` and `keep`."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import click

from tiercluster.cli.invocation import CLUSTER_META, LOCAL_META, invocation_of
from tiercluster.cli.options import not_empty
from tiercluster.memoize.calls.cached_calls import CachedCalls
from tiercluster.memoize.keeping.bases import Bases
from tiercluster.memoize.keeping.moves import find_moves
from tiercluster.memoize.keeping.review import Report, Review, Verdict
from tiercluster.memoize.keeping.revisions import Subject
from tiercluster.memoize.keeping.wording import name_of_function
from tiercluster.operations.steps import Procedure
from tiercluster.procedures.api import Api
from tiercluster.values.keys import decode_text

from . import user_code

type Run = Callable[[Procedure[Any]], Any]

_NOT_IMPORTED = (
    "it has been used lately, but was not found. If it is in a script, pass the script's path. A "
    "function that is decorated inside another cannot be found"
)
_UNPAIRED = (
    "it has results, but is gone, and no new function resembles it. If you have renamed and "
    "rewritten it, its results will be computed again"
)

namespace_flag = click.option(
    "--namespace",
    metavar="NAME",
    help="The namespace of the results. [env: TIERCLUSTER_NAMESPACE]",
)
since_flag = click.option(
    "--since",
    type=not_empty,
    metavar="REF",
    help="Compare with this commit, or with last-run, the code that this checkout has last run. "
    "[default: the nearest commit that has results; outside git, last-run]",
)


@dataclass
class Reviews:
    """The reviews of all functions.

    Attributes:
        runners: What carries out procedures on each function's cache, by the prefix of its keys.
        doubts: The name of each function or module that cannot be judged, with the reason.
        caches: Names the caches that the functions use.
    """

    reports: list[Report] = field(default_factory=list)
    runners: dict[str, Run] = field(default_factory=dict)
    doubts: list[tuple[str, str]] = field(default_factory=list)
    caches: dict[str, None] = field(default_factory=dict)

    @property
    def verdicts(self) -> list[Verdict]:
        return [verdict for report in self.reports for verdict in report.verdicts]

    @property
    def elsewhere(self) -> list[Verdict]:
        return [verdict for report in self.reports for verdict in report.elsewhere]

    @property
    def examined(self) -> int:
        return len({key for report in self.reports for key in report.examined})


def configure_connect(ctx: click.Context, namespace: str | None) -> None:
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


def review_modules(modules: Sequence[str], since: str | None) -> Reviews:
    """Import modules and scripts, and compare each of their cached functions with its base."""
    bases = Bases(since)
    reviews = Reviews()
    not_imported: dict[str, None] = {}
    for loaded in user_code.load(modules):
        reviews.doubts += loaded.interruptions.items()

        # Only a function of the same checkout and cache can be the successor of another.
        groups = defaultdict[tuple[str, str], list[Subject]](list)
        for runner in loaded.functions:
            if isinstance(runner.calls, CachedCalls):
                run = partial(user_code.run, runner)
                for subject in run(runner.calls.find_subjects()):
                    cache = _name_cache(subject.catalog.api)
                    reviews.caches[cache] = None
                    reviews.runners[subject.catalog.result_prefix] = run
                    groups[cache, subject.scheme.settings.checkout].append(subject)

        for subjects in groups.values():
            run_on_cache = reviews.runners[subjects[0].catalog.result_prefix]
            moves = run_on_cache(find_moves(subjects, bases, imported=reviews.runners))
            not_imported |= dict.fromkeys(moves.not_imported)
            reviews.doubts += [(name_of_function(each), _UNPAIRED) for each in moves.unpaired]
            reviews.reports += _review_group(
                subjects, bases, moves.former_prefixes, reviews.runners
            )

    for report in reviews.reports:
        name = name_of_function(report.subject.catalog.result_prefix)
        reviews.doubts += [(name, reason) for reason in report.doubts]

    found = set(map(name_of_function, reviews.runners))
    for name in map(name_of_function, not_imported):
        if name not in found and user_code.is_in_targets(name, modules):
            reviews.doubts.append((name, _NOT_IMPORTED))
    reviews.doubts = list(dict.fromkeys(reviews.doubts))
    return reviews


def _review_group(
    subjects: Sequence[Subject],
    bases: Bases,
    former_prefixes: dict[str, list[str]],
    runners: dict[str, Run],
) -> list[Report]:
    """Review functions that may call each other, some of which may have been moved."""
    # A caller's results carry the tags of a moved function's old name. Invalidating that function
    # reaches them only if its move is kept too. So review again whenever a move cannot be kept.
    old_names = {
        callee_name(prefix): set(map(callee_name, prefixes))
        for prefix, prefixes in former_prefixes.items()
    }
    while True:
        reports = []
        usable_names = defaultdict[str, set[str]](set)
        for subject in subjects:
            prefix = subject.catalog.result_prefix
            review = Review(
                subject,
                bases,
                former_prefixes=former_prefixes.get(prefix, ()),
                moved_callees=old_names,
            )
            report: Report = runners[prefix](review.run())
            reports.append(report)

            moves = [each.moved_from for each in report.verdicts if each.keepable_change]
            for old_prefix in filter(None, (*moves, *report.kept_prefixes)):
                usable_names[callee_name(prefix)].add(callee_name(old_prefix))

        remaining = {name: names & usable_names[name] for name, names in old_names.items()}
        if remaining == old_names:
            return reports
        old_names = remaining


def callee_name(prefix: str) -> str:
    """Return the name by which the revisions of its callers refer to a function."""
    return prefix.removesuffix(":").partition("@")[0]


def _name_cache(api: Api) -> str:
    kind = "cluster" if api.store.directory is None else "local cache"
    namespace = decode_text(api.space.name)
    return f"the {kind} {api.store.location}" + (f", namespace {namespace}" if namespace else "")
