"""The ways in which a program can hold a number that a function reads.

In each `Part`, ``X`` is a name, ``VALUE`` the number, and ``BELOW`` an expression that reads other
parts. ``NOTE`` is a line for a comment or a docstring.
"""

from __future__ import annotations

from textwrap import dedent
from typing import NamedTuple


class Part(NamedTuple):
    """Source code that holds a number in one particular way.

    Attributes:
        read: An expression that depends on the number.
        change: A statement that sets the number in place.
    """

    definition: str
    read: str
    change: str = ""


HEAD = """\
import abc, argparse, collections, contextlib, dataclasses, enum, functools, logging, operator
import os, pathlib, re, string, threading, types, typing
from caches import cache
log = logging.getLogger(__name__)
"""

PARTS = {
    "number": Part("X = VALUE", "X"),
    "list": Part("X = [0, VALUE]", "X[-1]", "X.append(VALUE)"),
    "dict": Part("X = {'a': {'b': [VALUE]}}", "X['a'].get('b')", "X['a']['b'][0] = VALUE"),
    "set": Part("X = {'a', 'b', str(VALUE)}", "sorted(X)", "X.add(str(VALUE))"),
    "list in a tuple": Part("X = ([VALUE],)", "X", "X[0][0] = VALUE"),
    "range": Part("X = range(VALUE)", "len(X)"),
    "deque": Part("X = collections.deque([VALUE])", "X[0]", "X[0] = VALUE"),
    "defaultdict": Part("X = collections.defaultdict(int, a=VALUE)", "X['a']", "X['a'] = VALUE"),
    "bytearray": Part("X = bytearray(b'VALUE')", "int(X)", "X[:] = b'VALUE'"),
    "view": Part(
        """
        X_ = {1: VALUE}
        X = types.MappingProxyType(X_)
        """,
        "X[1]",
        "X_[1] = VALUE",
    ),
    "cycle": Part(
        """
        X = [VALUE]
        X.append(X)
        """,
        "X[1][0]",
        "X[0] = VALUE",
    ),
    "options": Part("X = argparse.Namespace(n=VALUE)", "X.n", "X.n = VALUE"),
    "pattern": Part("X = re.compile('VALUE')", "X.pattern"),
    "template": Part("X = string.Template('VALUE')", "X.substitute()"),
    "alias": Part("X = typing.Literal[VALUE] | None", "str(X)"),
    "beside a lock": Part("X = [threading.Lock(), log, VALUE]", "X[2]", "X[2] = VALUE"),
    "getter": Part("X = operator.itemgetter(VALUE)", "X(range(10**6))"),
    "helper": Part(
        """
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
    "in a comprehension": Part(
        """
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "[(lambda: X())() for _ in 'a']",
    ),
    "lambda": Part("X = lambda: (VALUE, BELOW)", "X()"),
    "table of functions": Part("X = {'a': lambda: (VALUE, BELOW)}", "X['a']()"),
    "default": Part("def X(n=VALUE): return n, BELOW", "X()", "X.__defaults__ = (VALUE,)"),
    "keyword default": Part("def X(*, n=[VALUE]): return n", "X()"),
    "function's attribute": Part(
        """
        def X(): return X.n
        X.n = VALUE
        """,
        "X()",
        "X.n = VALUE",
    ),
    "closure": Part("X = (lambda n: lambda: (n, BELOW))(VALUE)", "X()"),
    "recursion": Part("def X(n): return X(n - 1) if n else (VALUE, BELOW)", "X(2)"),
    "generator": Part(
        """
        def X():
            NOTE
            yield VALUE, BELOW
        """,
        "list(X())",
    ),
    "handler": Part(
        """
        def X():
            try:
                NOTE
                1 / 0
            except ArithmeticError:
                return VALUE, BELOW
        """,
        "X()",
    ),
    "partial": Part("X = functools.partial(lambda n: (n, BELOW), n=VALUE)", "X()"),
    "lru_cache": Part(
        """
        @functools.lru_cache(0)
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
    "cached": Part(
        """
        @cache.cached
        def X():
            NOTE
            return repr((VALUE, BELOW))
        """,
        "X()",
    ),
    "singledispatch": Part(
        """
        @functools.singledispatch
        def X(x): ...
        X.register(int, lambda x: (VALUE, BELOW))
        """,
        "X(0)",
        "X.register(int, lambda x: (VALUE, BELOW))",
    ),
    "contextmanager": Part(
        """
        @contextlib.contextmanager
        def X():
            NOTE
            yield VALUE, BELOW
        """,
        "X().__enter__()",
    ),
    "bare decorator": Part(
        """
        @(lambda f: lambda: f())
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
    "counting decorator": Part(
        """
        def X_(f):
            @functools.wraps(f)
            def g():
                g.calls += 1
                log.debug('')
                return f()
            g.calls = 0
            return g
        @X_
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
    "decorating class": Part(
        """
        class X_:
            def __init__(self, f): functools.update_wrapper(self, f)
            def __call__(self): return self.__wrapped__()
        @X_
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
    "class attribute": Part(
        """
        class X:
            NOTE
            n = VALUE
        """,
        "X.n",
        "X.n = VALUE",
    ),
    "nested class": Part(
        """
        class X:
            class Y:
                n = [VALUE]
        """,
        "X.Y.n",
        "X.Y.n[0] = VALUE",
    ),
    "local class": Part(
        """
        def X():
            class Y:
                NOTE
                n = VALUE, BELOW
            return Y.n
        """,
        "X()",
    ),
    "method": Part(
        """
        class X:
            def m(self):
                NOTE
                return VALUE, BELOW
        """,
        "X().m()",
    ),
    "bound method": Part(
        """
        class X_:
            def m(self):
                NOTE
                return VALUE, BELOW
        X = X_().m
        """,
        "X()",
    ),
    "base": Part(
        """
        class X_(abc.ABC):
            def m(self):
                NOTE
                return VALUE, BELOW
        class X(X_):
            def m(s): return super().m()
        """,
        "X().m()",
    ),
    "metaclass": Part(
        """
        class X_(type):
            def m(self):
                NOTE
                return VALUE, BELOW
        class X(metaclass=X_): ...
        """,
        "X.m()",
    ),
    "property": Part(
        """
        class X:
            @property
            def m(self):
                NOTE
                return VALUE, BELOW
        """,
        "X().m",
    ),
    "cached_property": Part(
        """
        class X:
            @functools.cached_property
            def m(self):
                NOTE
                return VALUE, BELOW
        """,
        "X().m",
    ),
    "classmethod": Part(
        """
        class X:
            @classmethod
            def m(self):
                NOTE
                return VALUE, BELOW
        """,
        "X.m()",
    ),
    "operator": Part(
        """
        class X:
            def __neg__(self): return VALUE, BELOW
        """,
        "-X()",
    ),
    "subclass": Part(
        """
        class X: ...
        class X_(X):
            n = VALUE
        """,
        "X.__subclasses__()[-1].n",
    ),
    "own logger": Part(
        """
        class X_(logging.LoggerAdapter):
            n = VALUE
        X = X_(log)
        """,
        "X.n",
    ),
    "special attribute": Part(
        """
        class X:
            __limit__ = [VALUE]
        """,
        "X.__limit__",
    ),
    "object": Part(
        """
        class X_:
            def __init__(self, n): self.n = n
        X = X_(VALUE)
        """,
        "X.n",
        "X.n = VALUE",
    ),
    "slots": Part(
        """
        class X_:
            __slots__ = 'n'
            def __init__(self, n): self.n = n
        X = X_(VALUE)
        """,
        "X.n",
        "X.n = VALUE",
    ),
    "exception": Part(
        """
        class X(ValueError):
            n = VALUE
        """,
        "X().n",
    ),
    "dataclass": Part(
        """
        @dataclasses.dataclass(slots=True)
        class X:
            NOTE
            n: int = VALUE
        """,
        "X().n",
    ),
    "factory of a field": Part(
        """
        @dataclasses.dataclass
        class X:
            n: list = dataclasses.field(default_factory=lambda: [VALUE, BELOW])
        """,
        "X().n",
    ),
    "InitVar": Part(
        """
        @dataclasses.dataclass
        class X:
            m: dataclasses.InitVar[int] = VALUE
            def __post_init__(self, m): self.n = m
        """,
        "X().n",
    ),
    "NamedTuple": Part(
        """
        class X(typing.NamedTuple):
            NOTE
            n: int = VALUE
        """,
        "X().n",
    ),
    "enum": Part(
        """
        class X(enum.Enum):
            NOTE
            A = VALUE
        """,
        "X.A.value",
    ),
    "flag": Part(
        """
        class X(enum.IntFlag):
            A = VALUE
            B = 2**30
        """,
        "int(X.A | X.B)",
    ),
    "member of an enum": Part(
        """
        class X_(enum.StrEnum):
            A = 'VALUE'
        X = X_.A
        """,
        "X.value",
    ),
}

# Here the number is in no key. The top of the module puts it into a file in the working directory
# or into the environment, and only a run shows that it is read from there.
OUTSIDE_PARTS = {
    "file": Part("pathlib.Path('X.txt').write_text('VALUE')", "pathlib.Path('X.txt').read_text()"),
    "file of a computed name": Part(
        """
        pathlib.Path('X.txt').write_text('VALUE')
        def X(name):
            NOTE
            with open(name[::-1]) as file: return file.read(), BELOW
        """,
        "X('txt.' + 'X'[::-1])",
    ),
    "file in a thread": Part(
        """
        pathlib.Path('X.txt').write_text('VALUE')
        def X(found):
            read = lambda: found.append(pathlib.Path('X.txt').read_text())
            (thread := threading.Thread(target=read)).start()
            thread.join()
            return found
        """,
        "X([])",
    ),
    "file of another process": Part(
        """
        pathlib.Path('X.txt').write_text('VALUE')
        import subprocess
        """,
        "subprocess.getoutput('cat X.txt')",
    ),
    "listing": Part(
        """
        import shutil
        shutil.rmtree('X_', True)
        os.makedirs('X_/VALUE')
        """,
        "os.listdir('X_')",
    ),
    "file in a cached helper": Part(
        """
        pathlib.Path('X.txt').write_text('VALUE')
        @cache.cached
        def X(): return pathlib.Path('X.txt').read_text()
        """,
        "X()",
    ),
    "variable": Part("os.environ['EDITED_X'] = 'VALUE'", "os.getenv('EDITED_X')"),
    "variable in a copy": Part("os.environ['EDITED_X'] = 'VALUE'", "dict(os.environ)['EDITED_X']"),
    "changed argument": Part(
        """
        @cache.cached
        def X_(rows):
            NOTE
            rows.append(VALUE)
        def X(rows):
            X_(rows)
            return rows, BELOW
        """,
        "X([])",
    ),
}

# These need libraries that take long to import.
LIBRARY_PARTS = {
    "array": Part(
        """
        import numpy
        X = numpy.array([VALUE])
        """,
        "int(X.sum())",
        "X[0] = VALUE",
    ),
    "vectorize": Part(
        """
        import numpy
        @numpy.vectorize
        def X(x):
            NOTE
            return VALUE
        """,
        "int(X(0))",
    ),
    "frame": Part(
        """
        import pandas
        X = pandas.DataFrame({'a': [VALUE]})
        """,
        "int(X.a.sum())",
        "X.loc[0] = VALUE",
    ),
    "query": Part(
        """
        import pandas
        X_ = VALUE
        def X(): return pandas.DataFrame({'a': [0]}).eval('a + @X_')
        """,
        "int(X()[0])",
    ),
    "expression": Part(
        """
        import polars
        from polars import col
        X_ = col('a') + VALUE
        def X(): return polars.DataFrame({'a': [0]}).select(X_ + col('a')).item()
        """,
        "X()",
    ),
    "estimator": Part(
        """
        from sklearn.linear_model import Ridge
        X = Ridge(VALUE)
        """,
        "X.alpha",
        "X.alpha = VALUE",
    ),
    "transformer": Part(
        """
        from sklearn.base import *
        class X(TransformerMixin, BaseEstimator):
            def fit(self, x, weight=None): return self
            def transform(self, x): return VALUE
        """,
        "X().fit_transform(0)",
    ),
    "pydantic": Part(
        """
        import pydantic
        class X(pydantic.BaseModel):
            NOTE
            n: int = VALUE
        """,
        "X().n",
    ),
    "validator": Part(
        """
        import pydantic
        class X(pydantic.BaseModel):
            n: int
            @pydantic.field_validator('n')
            @classmethod
            def check(cls, n): return VALUE
        """,
        "X(n=0).n",
    ),
    "attrs": Part(
        """
        import attrs
        @attrs.frozen
        class X:
            n: int = attrs.Factory(lambda: VALUE)
        """,
        "X().n",
    ),
    "joblib": Part(
        """
        import joblib
        @joblib.Memory().cache
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
    "wrapt": Part(
        """
        import wrapt
        @wrapt.decorator
        def X_(f, *_): return f()
        @X_
        def X(x=0):
            NOTE
            return VALUE, BELOW
        """,
        "X()",
    ),
}


def filled(text: str, name: str, value: int, below: str = "0", note: str = "") -> str:
    """Dedent the source of a part, and put these in place of X, VALUE, BELOW and NOTE."""
    text = dedent(text).replace("X", name).replace("VALUE", str(value))
    return text.replace("NOTE", note).replace("BELOW", below)
