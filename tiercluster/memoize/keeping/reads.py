"""Finds the files and environment variables that new source reads, and old source did not.

A kept result is checked against the inputs that its own run has recorded. It would therefore
survive any later change to an input that only the new code has. The new code has not run yet, so
this goes by its text, and errs towards finding too much.
"""

from __future__ import annotations

import ast
import os
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import Final

from tiercluster.memoize.code.definitions import (
    DEFINING_NODES,
    FUNCTION_NODES,
    WHOLE_FILE,
    Source,
    hash_definitions,
    is_message,
    last_name,
    parse_statements,
)
from tiercluster.platforms.paths import os_path

FILE: Final = "a file"
VARIABLE: Final = "an environment variable"

_READS_VARIABLE = re.compile(r"environb?|getenvb?|expandvars")
_READS_FILE = re.compile(
    r"open\w*|\w+_open|(read|scan|load)_\w+|im(read|load)|load(txt|mat)?|genfromtxt|memmap|"
    r"from_?(file|path|pretrained|disk)|\w*File|connect|get_template|"
    r"exists|is_?(file|dir)|[ir]?glob|iterdir|listdir|scandir|walk|l?stat|get(size|mtime)|"
    r"import_module|__import__|exec|eval|Popen|check_output|system"
)
_TAKE_OPEN_FILES = frozenset(("json", "pickle", "tomllib", "yaml"))  # in their function ``load``
_NAMES_A_PATH = re.compile(r"file|path|name|dir|source|key|database|pattern")


class _Reads:
    """What one source reads.

    Attributes:
        counts: The number of places that read a `FILE` or a `VARIABLE`.
        names: For both kinds, the constants from which the names that are read may be built.
        strings: All strings outside of messages.
    """

    def __init__(self, source: Source) -> None:
        self.counts = Counter[str]()
        self.names = defaultdict[str, set[str]](set)
        self.strings = set[str]()

        nodes: list[ast.AST] = []
        for path, definitions in source.items():
            for statement in parse_statements(t for texts in definitions.values() for t in texts):
                nodes += ast.walk(_LocateFile(path).visit(statement))
                self.strings.update(_strings_in(statement))

        # Follow values by bare names, whatever their scope. That can only find too many.
        self._expressions_by_name = defaultdict[str, list[ast.AST]](list)
        self._imported_names: dict[str, str] = {}
        self._own_names = {node.name for node in nodes if isinstance(node, DEFINING_NODES)}
        calls_by_name = defaultdict[str, list[ast.Call]](list)
        for node in nodes:
            if isinstance(node, ast.Call):
                calls_by_name[last_name(node)].append(node)
        for node in nodes:
            self._note_assignment(node, calls_by_name)

        self._naming = defaultdict[str, list[ast.AST]](list)  # the expressions, for both kinds
        for node in nodes:
            self._note_read(node)
        for kind, expressions in self._naming.items():
            self.names[kind] = self._constants_behind(expressions)

    def _note_assignment(self, node: ast.AST, calls_by_name: dict[str, list[ast.Call]]) -> None:
        targets: list[ast.expr] = []
        value: ast.expr | None = None
        match node:
            case ast.alias(name=name, asname=str(alias)):
                self._imported_names[alias] = name
            case ast.Assign():
                targets = node.targets
                value = node.value
            case ast.AnnAssign() | ast.AugAssign() | ast.NamedExpr():
                targets = [node.target]
                value = node.value
            case ast.For() | ast.comprehension():
                targets = [node.target]
                value = node.iter
            case ast.withitem(optional_vars=ast.expr() as target):
                targets = [target]
                value = node.context_expr

        for part in (part for target in targets for part in ast.walk(target)):
            if value and isinstance(getattr(part, "ctx", None), ast.Store):
                assert isinstance(part, ast.expr)
                name = last_name(part.value if isinstance(part, ast.Subscript) else part)
                self._expressions_by_name[name].append(value)

        # A function stands for what it returns, and each parameter for all arguments and defaults.
        if isinstance(node, FUNCTION_NODES):
            returns = [each for each in ast.walk(node) if isinstance(each, ast.Return | ast.Yield)]
            self._expressions_by_name[node.name] += returns
            calls = calls_by_name.get(node.name, [])
            passed = [argument for call in calls for argument in (*call.args, *call.keywords)]
            defaults = filter(None, (*node.args.defaults, *node.args.kw_defaults))
            candidates: list[ast.AST] = [*passed, *defaults]
            for parameter in ast.walk(node.args):
                if isinstance(parameter, ast.arg):
                    self._expressions_by_name[parameter.arg] += candidates

    def _note_read(self, node: ast.AST) -> None:
        """If a node reads a file or a variable, count it, and find what may name that."""
        match node:
            case ast.Name() | ast.Attribute() if _READS_VARIABLE.fullmatch(self._name_of(node)):
                self.counts[VARIABLE] += 1
            case ast.Subscript(value=owner) if _READS_VARIABLE.fullmatch(self._name_of(owner)):
                self._naming[VARIABLE] += [node.slice]
            case ast.Compare(comparators=[owner]) if _READS_VARIABLE.fullmatch(
                self._name_of(owner)
            ):
                self._naming[VARIABLE] += [node.left]
            case ast.Call(func=function):
                name = self._name_of(function)
                owners = [function.value] if isinstance(function, ast.Attribute) else []
                owner_name = self._name_of(owners[0]) if owners else ""
                keywords = [each for each in node.keywords if _NAMES_A_PATH.search(each.arg or "")]
                arguments: list[ast.AST] = [*node.args[:1], *keywords]

                if _READS_VARIABLE.fullmatch(name) or _READS_VARIABLE.fullmatch(owner_name):
                    self._naming[VARIABLE] += arguments
                elif _READS_FILE.fullmatch(name) and name not in self._own_names:
                    if name == "load" and owner_name in _TAKE_OPEN_FILES:
                        return
                    self.counts[FILE] += 1
                    self._naming[FILE] += [*owners, *arguments]

    def _name_of(self, expression: ast.expr) -> str:
        name = last_name(expression)
        return self._imported_names.get(name, name)

    def _constants_behind(self, expressions: list[ast.AST]) -> set[str]:
        constants = set()
        followed = set[str]()
        visited = set[ast.AST]()
        unread = list(expressions)
        while unread:
            node = unread.pop()
            if node in visited:
                continue
            visited.add(node)
            unread += ast.iter_child_nodes(node)
            match node:
                case ast.Constant(value=str() | int() as value) if type(value) is not bool:
                    constants.add(str(value))
                case ast.Name(id=name) | ast.Attribute(attr=name) if name not in followed:
                    followed.add(name)
                    unread += self._expressions_by_name.get(name, ())
        return constants


class _LocateFile(ast.NodeTransformer):
    """Replaces ``__file__`` by its folder, as code that moves elsewhere reads other files."""

    def __init__(self, path: str) -> None:
        self._folder = f"{os_path.dirname(path) or '.'}/"

    def visit_Name(self, node: ast.Name) -> ast.expr:
        return ast.Constant(self._folder) if node.id == "__file__" else node


def find_new_reads(old_source: Source, new_source: Source, checkout: str) -> list[str]:
    """Describe each read that only the new source has, as in "a file ('rates.txt')"."""
    # A large package has many files, most of which are the same and have nothing to do with it.
    same_paths = {
        path
        for path, definitions in new_source.items()
        if WHOLE_FILE in definitions
        and hash_definitions(definitions) == hash_definitions(old_source.get(path, {}))
    }
    new_source = {path: each for path, each in new_source.items() if path not in same_paths}
    old = _Reads({path: each for path, each in old_source.items() if path not in same_paths})
    new = _Reads(new_source)

    # Any library may be given a name, so look at the new strings that name something here, too.
    folders = {checkout, "", *(os_path.join(checkout, os_path.dirname(p)) for p in new_source)}
    for text in new.strings - old.strings:
        paths = [os_path.join(folder, text) for folder in folders]
        is_named_like_a_folder = "/" in text and text.strip("./") != ""
        if any(map(os_path.exists if is_named_like_a_folder else os_path.isfile, paths)):
            new.names[FILE].add(text)
        elif text.isupper() and text in os.environ:
            new.names[VARIABLE].add(text)

    found = []
    for kind in (FILE, VARIABLE):
        new_names = sorted(new.names[kind] - old.names[kind])
        if new_names:
            found.append(f"{kind} ({', '.join(map(repr, new_names))})")
        elif new.counts[kind] > old.counts[kind]:
            found.append(kind)
    return found


def _strings_in(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value.isprintable():
        yield node.value
    elif not is_message(node):
        for child in ast.iter_child_nodes(node):
            yield from _strings_in(child)
