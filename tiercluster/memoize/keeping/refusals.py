"""Decides whether a diff can vouch for a change, and whether stored calls would hit after it."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from copy import deepcopy
from typing import NamedTuple

from tiercluster.memoize.catalog.revisions import Change, DependencyKind, Revision, Value
from tiercluster.memoize.code.definitions import (
    FUNCTION_NODES,
    Definitions,
    FunctionNode,
    Source,
    find_nested,
    is_message,
    last_name,
    parse_statements,
    top_level_name,
)

from .reads import find_new_reads

_CONSTRUCTORS = ("__init__", "__new__", "__post_init__", "model_post_init")


class Side(NamedTuple):
    """One end of a change."""

    revision: Revision
    source: Source

    def find_function(self) -> FunctionNode | None:
        return find_function(self.source.get(self.revision.path, {}), self.revision.qualname)


def find_function(definitions: Definitions, qualname: str) -> FunctionNode | None:
    node = find_nested(parse_statements(definitions.get(top_level_name(qualname), ())), qualname)
    return node if isinstance(node, FUNCTION_NODES) else None


def find_refusals(
    change: Change,
    old: Side,
    new: Side,
    checkout: str,
    moved_callees: Mapping[str, Collection[str]],
) -> list[str]:
    """Return the reasons, if any, why results cannot be kept across a change.

    Args:
        change: The change.
        old: The code that has computed the results.
        new: The present code.
        checkout: The project's directory.
        moved_callees: The old names of each function whose move can be kept, by its new name.
    """
    refusals = []

    # A result has only the inputs and the tags of its own run.
    for read in find_new_reads(old.source, new.source, checkout):
        refusals.append(_only_in_new_code(f"reads {read}"))
    before = old.revision.uses
    after = new.revision.uses
    for library in sorted(set(after.libraries) - set(before.libraries)):
        refusals.append(_only_in_new_code(f"uses the library {library}"))
    for generator in sorted(set(after.generators) - set(before.generators)):
        refusals.append(_only_in_new_code(f"draws from the generator of {generator}"))
    for callee in sorted(set(after.cached_functions) - set(before.cached_functions)):
        if set(before.cached_functions).isdisjoint(moved_callees.get(callee, ())):
            refusals.append(_only_in_new_code(f"calls the cached function {callee}"))
    if change.old.invalidation != change.new.invalidation:
        refusals.append(
            "the results lack the new tags or TTL of this function, or of a cached function that "
            "it calls"
        )

    for name in find_differing_values(old.revision.values, new.revision.values):
        refusals.append(
            f"{name} has another value, which is not a literal in the source, so no diff shows it"
        )

    for upgrade in change.upgrades:
        if upgrade.dependency.kind is DependencyKind.PICKLED:
            refusals.append(
                f"the results hold objects of {upgrade.dependency.name}, which another version may "
                "load wrongly. To keep results across upgrades, return plain data instead"
            )

    # The remaining changes would give the same calls other keys, or other calls the same key.
    refusals += _check_parameters(old.find_function(), new.find_function())
    if old.revision.passed_code != new.revision.passed_code:
        refusals.append("a class or function in its arguments was moved, so the arguments differ")
    passed_names = {top_level_name(passed.qualname) for passed in old.revision.passed_code}
    for name in find_changed_classes(old.source, new.source):
        if name in passed_names:
            refusals.append(
                f"objects of the class {name} may now have other attributes, and would then be "
                "other arguments"
            )
    return refusals


def _only_in_new_code(action: str) -> str:
    return f"only the new code {action}, so a kept result would not notice when that changes"


def find_differing_values(old: tuple[Value, ...], new: tuple[Value, ...]) -> list[str]:
    """Name the values that differ. One that was only renamed or moved still has its hash."""
    old_by_label = {value.label: value for value in old}
    new_by_label = {value.label: value for value in new}
    common = old_by_label.keys() & new_by_label.keys()
    differing = [new_by_label[each] for each in common if old_by_label[each] != new_by_label[each]]

    removed = [value for value in old if value.label not in common]
    added = [value for value in new if value.label not in common]
    balance = Counter(value.digest for value in added)
    balance.subtract(value.digest for value in removed)

    # After a file is split, two modules may import what one had.
    in_both = {_identify(value) for value in old} & {_identify(value) for value in new}
    differing += [
        value
        for value in removed + added
        if balance[value.digest] and _identify(value) not in in_both
    ]
    return sorted({value.name for value in differing})


def _identify(value: Value) -> tuple[str, bytes]:
    return value.name.rpartition(".")[2], value.digest


def _check_parameters(old: FunctionNode | None, new: FunctionNode | None) -> Iterator[str]:
    """Compare the required parameters, which a key has by position unless they need a keyword."""
    if old is None or new is None:
        return
    old_names, old_keywords = _required_parameters(old)
    new_names, new_keywords = _required_parameters(new)
    if len(old_names) != len(new_names) or old_keywords != new_keywords:
        yield "its required parameters differ, so the stored calls have other arguments"
        return

    renamed = {
        before: after for before, after in zip(old_names, new_names, strict=True) if before != after
    }
    if renamed.keys() & set(new_names) or set(renamed.values()) & set(old_names):
        yield "its parameters were reordered, so the stored calls have other arguments"
    elif len(renamed) > 1 and describe_body(old, renamed) != describe_body(new, {}):
        yield (
            "several parameters were renamed, and they may also have been reordered. Rename them "
            "in a commit that changes nothing else in the function"
        )


def _required_parameters(function: FunctionNode) -> tuple[list[str], list[str]]:
    signature = function.args
    positional = [each.arg for each in signature.posonlyargs + signature.args]
    with_defaults = zip(signature.kwonlyargs, signature.kw_defaults, strict=True)
    keywords = [each.arg for each, default in with_defaults if default is None]
    return positional[: len(positional) - len(signature.defaults)], keywords


def describe_body(function: FunctionNode, renamed: Mapping[str, str]) -> str:
    """Return a text that is equal for functions that differ only in messages and these names."""
    body = ast.Module(deepcopy(function.body), [])
    for node in ast.walk(body):
        if isinstance(node, ast.Name):
            node.id = renamed.get(node.id, node.id)
        for _, children in ast.iter_fields(node):
            if isinstance(children, list):
                children[:] = [each for each in children if not is_message(each)]
    return ast.dump(body)


def find_changed_classes(old: Source, new: Source) -> list[str]:
    """Name the old classes whose objects may have other attributes in the new source."""
    old_statements = _parse_by_name(old)
    new_statements = _parse_by_name(new)
    return [
        name
        for name, statements in sorted(old_statements.items())
        if any(type(each) is ast.ClassDef for each in statements)
        and name in new_statements
        and _describe_instances(old_statements, name) != _describe_instances(new_statements, name)
    ]


def _parse_by_name(source: Source) -> dict[str, list[ast.stmt]]:
    statements_by_name: dict[str, list[ast.stmt]] = {}
    for definitions in source.values():
        for name, texts in definitions.items():
            if name.isidentifier():
                statements_by_name.setdefault(name, []).extend(parse_statements(texts))
    return statements_by_name


def _describe_instances(
    statements_by_name: Mapping[str, list[ast.stmt]], class_name: str
) -> list[str]:
    """Return the code that decides which attributes the objects of a class have."""
    parts: list[ast.AST] = []
    descriptions = []
    class_names = [class_name]
    for name in class_names:
        classes = [each for each in statements_by_name.get(name, ()) if type(each) is ast.ClassDef]
        for cls in classes:
            class_names += [base for base in map(last_name, cls.bases) if base not in class_names]
            for member in cls.body:
                if isinstance(member, ast.AnnAssign):  # a field of a dataclass or the like
                    parts += [member.target, *filter(None, [member.value])]
                elif isinstance(member, FUNCTION_NODES) and member.name in _CONSTRUCTORS:
                    descriptions.append(describe_body(member, {}))
                    parts += filter(None, (*member.args.defaults, *member.args.kw_defaults))
                parts += filter(_assigns_attribute, ast.walk(member))

    # An attribute also changes with a constant that it is made of.
    followed = set[str]()
    for part in parts:  # which grows
        for node in ast.walk(part):
            name = last_name(node) if isinstance(node, ast.Name | ast.Attribute) else ""
            if name not in followed:
                followed.add(name)
                statements = statements_by_name.get(name, ())
                parts += [each for each in statements if type(each) in (ast.Assign, ast.AnnAssign)]
    return sorted([*descriptions, *map(ast.dump, parts)])


def _assigns_attribute(node: ast.AST) -> bool:
    if not isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign):
        return False
    return any(
        isinstance(part, ast.Attribute) and isinstance(part.ctx, ast.Store)
        for part in ast.walk(node)
    )
