"""Tells the values that are written in the source from those that a run has chosen.

After ``RATE = 2``, a diff shows any change of ``RATE``. After ``RATE = args.rate``, or if the
program has assigned ``RATE`` later, the value can change while the source stays the same.

A *literal* is a value that equals what its only statement says. That statement is a def, a class or
an import, or an expression of constants and other literals without any call.
"""

from __future__ import annotations

import ast
import logging
import re
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from importlib.util import resolve_name
from types import BuiltinFunctionType, CellType, FunctionType, ModuleType
from typing import Any

from tiercluster.memoize.catalog.revisions import Value
from tiercluster.memoize.code.definitions import (
    DEFINING_NODES,
    FUNCTION_NODES,
    STAR_IMPORTS,
    bindings_in,
    find_nested,
    last_name,
    top_level_name,
)
from tiercluster.memoize.code.digests import digest_of
from tiercluster.memoize.code.origins import globals_in, is_user_code
from tiercluster.memoize.hashing.columns import PRIMITIVES
from tiercluster.memoize.reach.findings import VariableRef
from tiercluster.memoize.reach.reach import Reach
from tiercluster.memoize.reach.tracking import Tracked
from tiercluster.memoize.reach.variables import MISSING
from tiercluster.memoize.symbols import SymbolKind
from tiercluster.values.classes import module_defining

from .working_copy import WorkingCopy

type _Namespace = Mapping[str, Any]

_CODE = (FunctionType, BuiltinFunctionType, type, ModuleType, Tracked)
_CONSTANT_SYNTAX = (
    *(ast.Constant, ast.Tuple, ast.List, ast.Set, ast.Dict, ast.JoinedStr, ast.FormattedValue),
    *(ast.UnaryOp, ast.unaryop, ast.BinOp, ast.operator, ast.Load),
)


class Literals:
    """Classifies the variables of one call.

    Args:
        working_copy: Has the source.
        names_by_path: The definitions that a diff must show. Those that are read here are added.

    Attributes:
        tables: The variables that arguments index, by name, each with whether it is a literal.
        set_under_main: The globals that a script assigns when it runs, and an import does not.
    """

    def __init__(
        self, working_copy: WorkingCopy, names_by_path: defaultdict[str, set[str]]
    ) -> None:
        self.tables: dict[str, bool] = {}
        self.set_under_main: list[str] = []
        self._working_copy = working_copy
        self._names_by_path = names_by_path
        self._verdicts: dict[tuple[int, str], bool] = {}

    def find_other_values(self, code: Reach) -> Iterator[Value]:
        """Yield the variables that are not literals."""
        summarized = []
        for symbol, variable in code.variables.items():
            digest = variable.fingerprint.digest
            ref = code.variable_refs.get(symbol)
            if ref is None:
                summarized.append((symbol, digest))
            elif not self._is_literal(ref):
                is_qualified = symbol.kind is SymbolKind.GLOBAL or type(ref.owner) is type
                name = ref.symbol.name if is_qualified and ref.name else ref.name
                yield Value(str(symbol), name or _name_of_owner(ref), digest)

        # A table that arguments index is hashed only for each call, but a diff must show it too.
        for indexed in code.indexed_variables.values():
            self.tables[indexed.ref.name] = self._is_literal(indexed.ref)

        # A large package has too many globals to look at each. Its files vouch for the code.
        data = sorted(
            (str(symbol), digest)
            for symbol, digest in summarized
            if not _is_summary_of_code(symbol.name)
        )
        if data:
            name = "a global of a large package"
            yield Value(name, name, digest_of(data))

    def _is_literal(self, ref: VariableRef) -> bool:
        value = ref.getter()
        owner: Any = ref.owner
        if ref.symbol.kind is SymbolKind.GLOBAL and type(owner) is dict:
            return self._is_literal_global(owner, ref.name)

        if issubclass(type(owner), type):
            return self._is_literal_in_class(owner, ref.name)
        if ref.symbol.kind is SymbolKind.DEFAULT:
            return self._is_literal_default(owner, ref.name, value)
        if type(owner) is CellType:
            return self._is_literal_in_closure(ref, value)

        # What remains are the links between code, such as the function that a decorator wraps.
        is_of_callee = issubclass(type(owner), Tracked) and not ref.name
        if is_of_callee and type(value) is tuple and value[0] is owner.__wrapped__:
            _function, bound_arguments, _key, version, *_ = value
            return not bound_arguments and version is None
        return _is_code(value) and (not ref.name or ref.name == "__wrapped__" or owner is value)

    # --- globals ----------------------------------------------------------------------------------

    def _is_literal_global(self, namespace: _Namespace, name: str) -> bool:
        key = id(namespace), name
        if key not in self._verdicts:
            self._verdicts[key] = False  # in case the definition refers to itself
            self._verdicts[key] = self._check_global(namespace, name)
        return self._verdicts[key]

    def _check_global(self, namespace: _Namespace, name: str) -> bool:
        value = namespace.get(name, MISSING)
        path, text = self._working_copy.text_of(namespace)
        if text.is_bound_under_main(name):
            self.set_under_main.append(name)
        if value is MISSING:
            return False

        statements = text.nodes(name)
        if not statements:
            for statement in reversed(text.nodes(STAR_IMPORTS)):
                assert isinstance(statement, ast.ImportFrom)
                if name in globals_in(_imported_module(statement, namespace)):
                    self._names_by_path[path].add(STAR_IMPORTS)
                    return self._is_imported(statement, name, value, namespace)
            return name == "__name__"  # which changes only if the code is moved

        self._names_by_path[path].add(name)
        if issubclass(type(value), logging.Logger):
            return True
        match statements:
            case [ast.Import()]:
                return issubclass(type(value), ModuleType)
            case [ast.ImportFrom(names=[alias]) as statement]:
                return self._is_imported(statement, alias.name, value, namespace)
            case [statement]:
                return self._is_defined_by(statement, value, namespace)
        return False

    def _is_imported(
        self, statement: ast.ImportFrom, name: str, value: Any, namespace: _Namespace
    ) -> bool:
        module = _imported_module(statement, namespace)
        if issubclass(type(value), ModuleType):
            return True
        if module is None or globals_in(module).get(name, value) is not value:
            return False
        if is_user_code(module):
            return self._is_literal_global(globals_in(module), name)

        # A library may have taken its data from the environment, but `math.pi` is a constant.
        is_standard = module.__name__.partition(".")[0] in sys.stdlib_module_names
        return callable(value) or (is_standard and type(value) in PRIMITIVES)

    def _is_defined_by(self, statement: ast.stmt, value: Any, namespace: _Namespace) -> bool:
        if isinstance(statement, DEFINING_NODES):
            has_own_name = _is_code(value) and getattr(value, "__name__", None) == statement.name
            return has_own_name or bool(statement.decorator_list)

        match statement:
            case ast.Assign(targets=[ast.Name()], value=ast.Lambda()):
                return type(value) is FunctionType and value.__name__ == "<lambda>"
            case ast.Assign(targets=[ast.Name()], value=expression):
                return _is_same(self._evaluate(expression, namespace), value)
            case ast.AnnAssign(value=ast.expr() as expression):
                return _is_same(self._evaluate(expression, namespace), value)
        return False

    def _evaluate(self, expression: ast.expr, namespace: _Namespace) -> Any:
        """Return the value of an expression of constants and literals; MISSING for any other."""
        unchecked: list[ast.AST] = [expression]
        while unchecked:
            match node := unchecked.pop():
                case ast.Name(id=name):
                    is_literal = self._is_literal_global(namespace, name)
                case ast.Attribute(value=ast.Name(id=owner), attr=name):
                    module: Any = namespace.get(owner)
                    is_literal = (
                        type(module) is ModuleType
                        and is_user_code(module)
                        and self._is_literal_global(namespace, owner)
                        and self._is_literal_global(globals_in(module), name)
                    )
                case _:
                    is_literal = isinstance(node, _CONSTANT_SYNTAX)
                    unchecked += ast.iter_child_nodes(node)
            if not is_literal:
                return MISSING

        try:
            code = compile(ast.Expression(expression), "<literal>", "eval")
            return eval(code, {"__builtins__": {}}, namespace)  # noqa: S307 - it has no calls
        except ArithmeticError, TypeError, ValueError:  # The file was edited after its import.
            return MISSING

    # --- values inside definitions ----------------------------------------------------------------

    def _find_definition(self, namespace: _Namespace, qualname: str) -> ast.stmt | None:
        _, text = self._working_copy.text_of(namespace)
        return find_nested(text.nodes(top_level_name(qualname)), qualname)

    def _is_literal_in_class(self, cls: type, name: str) -> bool:
        """Check a member. Without a ``name``, check the fields, which the class may have moved."""
        namespace = globals_in(module_defining(cls))
        definition = self._find_definition(namespace, cls.__qualname__)
        if not isinstance(definition, ast.ClassDef):
            return False

        if not name:
            assignments = (ast.Assign, ast.AnnAssign)
            expressions = [each.value for each in definition.body if isinstance(each, assignments)]
            return all(
                self._evaluate(each, namespace) is not MISSING for each in expressions if each
            )

        statements = [each for each in definition.body if name in dict(bindings_in(each))]
        if len(statements) > 1:  # as for a property with a setter
            return all(isinstance(each, FUNCTION_NODES) for each in statements)
        value = vars(cls).get(name, MISSING)
        return bool(statements) and self._is_defined_by(statements[0], value, namespace)

    def _is_literal_default(self, function: FunctionType, name: str, value: Any) -> bool:
        if not is_user_code(function):
            return False
        namespace = function.__globals__
        definition = self._find_definition(namespace, function.__code__.co_qualname)
        if not isinstance(definition, FUNCTION_NODES):
            return False

        signature = definition.args
        positional = signature.posonlyargs + signature.args
        pairs = [
            *zip(reversed(positional), reversed(signature.defaults), strict=False),
            *zip(signature.kwonlyargs, signature.kw_defaults, strict=True),
        ]
        expression = next((default for each, default in pairs if each.arg == name), None)
        return expression is not None and _is_same(self._evaluate(expression, namespace), value)

    def _is_literal_in_closure(self, ref: VariableRef, value: Any) -> bool:
        """Accept what a decorator holds: the function, and the constants in ``@retry(times=3)``."""
        if ref.name == "__class__":
            return True
        if type(value) is FunctionType:
            qualname = value.__code__.co_qualname
            if "<locals>" in qualname:
                return True
            definition = self._find_definition(value.__globals__, qualname)
            return isinstance(definition, FUNCTION_NODES) and bool(definition.decorator_list)
        if type(value) not in PRIMITIVES:
            return False

        # The function that has the closure is nested in the decorator, and so has its name.
        enclosing_names = re.findall(r"\w+", ref.symbol.name)
        if "lru_cache" in enclosing_names:  # whose options only decide how much it remembers
            return True
        return any(
            isinstance(argument, ast.Constant) and _is_same(argument.value, value)
            for decorator in self._decorators()
            if last_name(decorator) in enclosing_names
            for argument in (*decorator.args, *(each.value for each in decorator.keywords))
        )

    def _decorators(self) -> Iterator[ast.Call]:
        for path, names in self._names_by_path.items():
            text = self._working_copy.text_at(path)
            if text is None:
                continue
            for statement in (node for name in names for node in text.nodes(name)):
                for node in ast.walk(statement):
                    decorators = getattr(node, "decorator_list", ())
                    yield from (each for each in decorators if isinstance(each, ast.Call))


def _imported_module(statement: ast.ImportFrom, namespace: _Namespace) -> ModuleType | None:
    relative_name = "." * statement.level + (statement.module or "")
    try:
        return sys.modules.get(resolve_name(relative_name, namespace.get("__package__")))
    except ImportError:
        return None


def _is_code(value: Any) -> bool:
    return issubclass(type(value), _CODE)


def _is_summary_of_code(dotted_name: str) -> bool:
    module, _, name = dotted_name.rpartition(".")
    return _is_code(globals_in(sys.modules.get(module)).get(name))


def _name_of_owner(ref: VariableRef) -> str:
    owner = getattr(ref.owner, "__qualname__", None) if _is_code(ref.owner) else None
    return f"a part of {owner}" if owner else "a part of the cached function"


def _is_same(literal: Any, value: Any) -> bool:
    """Compare a literal with a value of any kind, without running the value's own code."""
    if literal is MISSING or type(literal) is not type(value):
        return False
    if type(literal) in PRIMITIVES:
        return bool(literal == value)
    if type(literal) is dict:
        return len(literal) == len(value) and _is_same(list(literal.items()), list(value.items()))
    if type(literal) in (list, tuple):
        return len(literal) == len(value) and all(map(_is_same, literal, value))
    if type(literal) is set:
        return PRIMITIVES.issuperset(map(type, value)) and literal == value
    return literal is value
