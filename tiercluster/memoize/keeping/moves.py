"""Finds the name that a moved or renamed function had at its base.

A function has *vanished* if it has results at a base, but its file no longer defines it. Pairing it
with a new function decides nothing by itself: the user still sees the diff between the two.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from tiercluster.memoize.catalog.entries import read_entries
from tiercluster.memoize.catalog.entry_keys import HISTORY
from tiercluster.memoize.catalog.listings import Listing
from tiercluster.memoize.catalog.pruning import UNUSED_S
from tiercluster.memoize.catalog.revisions import History, parse
from tiercluster.memoize.code.definitions import FunctionNode, top_level_name
from tiercluster.memoize.code.origins import innermost
from tiercluster.operations.steps import Procedure

from .bases import Bases
from .refusals import Side, describe_body, find_function
from .revisions import Subject
from .working_copy import WorkingCopy


class _Function(NamedTuple):
    prefix: str
    node: FunctionNode


class Moves(NamedTuple):
    """What has become of the functions that have results, but were not imported.

    Attributes:
        former_prefixes: For each present function's prefix, those of the vanished ones that it was.
        unpaired: The prefixes of the other vanished functions, if any present one might be theirs.
        not_imported: Those of the recently used functions that their files still define.
    """

    former_prefixes: dict[str, list[str]]
    unpaired: list[str]
    not_imported: list[str]


def find_moves(
    subjects: Sequence[Subject], bases: Bases, imported: Collection[str]
) -> Procedure[Moves]:
    """Pair the vanished functions with these, which are in one cache and one checkout.

    ``imported`` has the prefixes of all functions that were found so far.
    """
    api = subjects[0].catalog.api
    checkout = subjects[0].scheme.settings.checkout
    working_copy = WorkingCopy(checkout)

    listed = yield from Listing(api).names()
    catalogs = {
        each.catalog.result_prefix: each.catalog
        for each in listed
        if each.api.space.name == api.space.name
    }
    keys = {
        prefix: each.keys.entry(HISTORY)
        for prefix, each in catalogs.items()
        if prefix not in imported
    }
    histories = yield from read_entries(list(keys.values()), lambda _, data: parse(History, data))

    vanished = []
    not_imported = []
    for prefix, key in keys.items():
        revisions = histories[key].revisions
        if not revisions:
            continue
        path = revisions[0].path
        qualname = revisions[0].qualname
        definitions = working_copy.select(path, [top_level_name(qualname)])
        if definitions is None or find_function(definitions, qualname):
            if revisions[0].used_at > time.time() - UNUSED_S:
                not_imported.append(prefix)
            continue
        for old in bases.find(checkout, dict.fromkeys(revisions, prefix))[:1]:
            if node := Side(old.revision, old.source).find_function():
                vanished.append(_Function(prefix, node))
    if not vanished:
        return Moves({}, [], not_imported)

    present = []
    for subject in subjects:
        function = innermost(subject.scheme.settings.function)
        qualname = getattr(function, "__qualname__", "")
        _, text = working_copy.text_of(getattr(function, "__globals__", {}))
        if node := find_function(text.select([top_level_name(qualname)]), qualname):
            present.append(_Function(subject.catalog.result_prefix, node))
    without_results = [each for each in present if each.prefix not in catalogs]

    # A function keeps its body or its name. If it has lost both, only a new function can be meant.
    former_prefixes: dict[str, list[str]] = {}
    criteria: list[tuple[Callable[[FunctionNode], object], list[_Function]]] = [
        (lambda node: (node.name, describe_body(node, {})), present),
        (lambda node: describe_body(node, {}), without_results),
        (lambda node: node.name, present),
        (lambda node: len(node.args.args), without_results),
        (lambda node: describe_body(node, {}), present),  # It has been run since.
    ]
    for identify, candidates in criteria:
        for old_function in list(vanished):
            identity = identify(old_function.node)
            matches = [each for each in candidates if identify(each.node) == identity]
            if len(matches) == 1:
                former_prefixes.setdefault(matches[0].prefix, []).append(old_function.prefix)
                vanished.remove(old_function)

    has_successor = any(each.prefix not in former_prefixes for each in without_results)
    unpaired = [each.prefix for each in vanished] if has_successor else []
    return Moves(former_prefixes, unpaired, not_imported)
