"""The ways in which a program can hold a number that a function reads.

In each `Part`, ``X`` is a name, ``VALUE`` the number, and ``BELOW`` an expression that reads other
parts. ``NOTE`` is a line for a comment or a docstring.
"""

from __future__ import annotations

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
BODY = "def X(x=0):\n NOTE\n return VALUE, BELOW"
METHOD = " def m(self):\n  NOTE\n  return VALUE, BELOW"
INIT = " def __init__(self, n): self.n = n"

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
    "view": Part("X_ = {1: VALUE}\nX = types.MappingProxyType(X_)", "X[1]", "X_[1] = VALUE"),
    "cycle": Part("X = [VALUE]\nX.append(X)", "X[1][0]", "X[0] = VALUE"),
    "options": Part("X = argparse.Namespace(n=VALUE)", "X.n", "X.n = VALUE"),
    "pattern": Part("X = re.compile('VALUE')", "X.pattern"),
    "template": Part("X = string.Template('VALUE')", "X.substitute()"),
    "alias": Part("X = typing.Literal[VALUE] | None", "str(X)"),
    "beside a lock": Part("X = [threading.Lock(), log, VALUE]", "X[2]", "X[2] = VALUE"),
    "getter": Part("X = operator.itemgetter(VALUE)", "X(range(10**6))"),
    "helper": Part(BODY, "X()"),
    "in a comprehension": Part(BODY, "[(lambda: X())() for _ in 'a']"),
    "lambda": Part("X = lambda: (VALUE, BELOW)", "X()"),
    "table of functions": Part("X = {'a': lambda: (VALUE, BELOW)}", "X['a']()"),
    "default": Part("def X(n=VALUE): return n, BELOW", "X()", "X.__defaults__ = (VALUE,)"),
    "keyword default": Part("def X(*, n=[VALUE]): return n", "X()"),
    "function's attribute": Part("def X(): return X.n\nX.n = VALUE", "X()", "X.n = VALUE"),
    "closure": Part("X = (lambda n: lambda: (n, BELOW))(VALUE)", "X()"),
    "recursion": Part("def X(n): return X(n - 1) if n else (VALUE, BELOW)", "X(2)"),
    "generator": Part("def X():\n NOTE\n yield VALUE, BELOW", "list(X())"),
    "handler": Part(
        "def X():\n try:\n  NOTE\n  1 / 0\n except ArithmeticError:\n  return VALUE, BELOW", "X()"
    ),
    "partial": Part("X = functools.partial(lambda n: (n, BELOW), n=VALUE)", "X()"),
    "lru_cache": Part("@functools.lru_cache(0)\n" + BODY, "X()"),
    "cached": Part("@cache.cached\ndef X():\n NOTE\n return repr((VALUE, BELOW))", "X()"),
    "singledispatch": Part(
        "@functools.singledispatch\ndef X(x): ...\nX.register(int, lambda x: (VALUE, BELOW))",
        "X(0)",
        "X.register(int, lambda x: (VALUE, BELOW))",
    ),
    "contextmanager": Part(
        "@contextlib.contextmanager\ndef X():\n NOTE\n yield VALUE, BELOW", "X().__enter__()"
    ),
    "bare decorator": Part("@(lambda f: lambda: f())\n" + BODY, "X()"),
    "counting decorator": Part(
        "def X_(f):\n @functools.wraps(f)\n def g():\n  g.calls += 1\n  log.debug('')\n"
        "  return f()\n g.calls = 0\n return g\n@X_\n" + BODY,
        "X()",
    ),
    "decorating class": Part(
        "class X_:\n def __init__(self, f): functools.update_wrapper(self, f)\n"
        " def __call__(self): return self.__wrapped__()\n@X_\n" + BODY,
        "X()",
    ),
    "class attribute": Part("class X:\n NOTE\n n = VALUE", "X.n", "X.n = VALUE"),
    "nested class": Part("class X:\n class Y:\n  n = [VALUE]", "X.Y.n", "X.Y.n[0] = VALUE"),
    "local class": Part("def X():\n class Y:\n  NOTE\n  n = VALUE, BELOW\n return Y.n", "X()"),
    "method": Part("class X:\n" + METHOD, "X().m()"),
    "bound method": Part(f"class X_:\n{METHOD}\nX = X_().m", "X()"),
    "base": Part(
        f"class X_(abc.ABC):\n{METHOD}\nclass X(X_):\n def m(s): return super().m()", "X().m()"
    ),
    "metaclass": Part(f"class X_(type):\n{METHOD}\nclass X(metaclass=X_): ...", "X.m()"),
    "property": Part("class X:\n @property\n" + METHOD, "X().m"),
    "cached_property": Part("class X:\n @functools.cached_property\n" + METHOD, "X().m"),
    "classmethod": Part("class X:\n @classmethod\n" + METHOD, "X.m()"),
    "operator": Part("class X:\n def __neg__(self): return VALUE, BELOW", "-X()"),
    "subclass": Part("class X: ...\nclass X_(X):\n n = VALUE", "X.__subclasses__()[-1].n"),
    "own logger": Part("class X_(logging.LoggerAdapter):\n n = VALUE\nX = X_(log)", "X.n"),
    "special attribute": Part("class X:\n __limit__ = [VALUE]", "X.__limit__"),
    "object": Part(f"class X_:\n{INIT}\nX = X_(VALUE)", "X.n", "X.n = VALUE"),
    "slots": Part(f"class X_:\n __slots__ = 'n'\n{INIT}\nX = X_(VALUE)", "X.n", "X.n = VALUE"),
    "exception": Part("class X(ValueError):\n n = VALUE", "X().n"),
    "dataclass": Part(
        "@dataclasses.dataclass(slots=True)\nclass X:\n NOTE\n n: int = VALUE", "X().n"
    ),
    "factory of a field": Part(
        "@dataclasses.dataclass\nclass X:\n"
        " n: list = dataclasses.field(default_factory=lambda: [VALUE, BELOW])",
        "X().n",
    ),
    "InitVar": Part(
        "@dataclasses.dataclass\nclass X:\n m: dataclasses.InitVar[int] = VALUE\n"
        " def __post_init__(self, m): self.n = m",
        "X().n",
    ),
    "NamedTuple": Part("class X(typing.NamedTuple):\n NOTE\n n: int = VALUE", "X().n"),
    "enum": Part("class X(enum.Enum):\n NOTE\n A = VALUE", "X.A.value"),
    "flag": Part("class X(enum.IntFlag):\n A = VALUE\n B = 2**30", "int(X.A | X.B)"),
    "member of an enum": Part("class X_(enum.StrEnum):\n A = 'VALUE'\nX = X_.A", "X.value"),
}

# Here the number is in no key. The top of the module puts it into a file in the working directory
# or into the environment, and only a run shows that it is read from there.
WRITTEN = "pathlib.Path('X.txt').write_text('VALUE')\n"
OUTSIDE_PARTS = {
    "file": Part(WRITTEN, "pathlib.Path('X.txt').read_text()"),
    "file of a computed name": Part(
        WRITTEN + "def X(name):\n NOTE\n with open(name[::-1]) as file: return file.read(), BELOW",
        "X('txt.' + 'X'[::-1])",
    ),
    "file in a thread": Part(
        WRITTEN + "def X(found):\n read = lambda: found.append(pathlib.Path('X.txt').read_text())\n"
        " (thread := threading.Thread(target=read)).start()\n thread.join()\n return found",
        "X([])",
    ),
    "file of another process": Part(
        WRITTEN + "import subprocess", "subprocess.getoutput('cat X.txt')"
    ),
    "listing": Part(
        "import shutil\nshutil.rmtree('X_', True)\nos.makedirs('X_/VALUE')", "os.listdir('X_')"
    ),
    "file in a cached helper": Part(
        WRITTEN + "@cache.cached\ndef X(): return pathlib.Path('X.txt').read_text()", "X()"
    ),
    "variable": Part("os.environ['EDITED_X'] = 'VALUE'", "os.getenv('EDITED_X')"),
    "variable in a copy": Part("os.environ['EDITED_X'] = 'VALUE'", "dict(os.environ)['EDITED_X']"),
    "changed argument": Part(
        "@cache.cached\ndef X_(rows):\n NOTE\n rows.append(VALUE)\n"
        "def X(rows):\n X_(rows)\n return rows, BELOW",
        "X([])",
    ),
}

# These need libraries that take long to import.
LIBRARY_PARTS = {
    "array": Part("import numpy\nX = numpy.array([VALUE])", "int(X.sum())", "X[0] = VALUE"),
    "vectorize": Part(
        "import numpy\n@numpy.vectorize\ndef X(x):\n NOTE\n return VALUE", "int(X(0))"
    ),
    "frame": Part(
        "import pandas\nX = pandas.DataFrame({'a': [VALUE]})", "int(X.a.sum())", "X.loc[0] = VALUE"
    ),
    "query": Part(
        "import pandas\nX_ = VALUE\ndef X(): return pandas.DataFrame({'a': [0]}).eval('a + @X_')",
        "int(X()[0])",
    ),
    "expression": Part(
        "import polars\nfrom polars import col\nX_ = col('a') + VALUE\n"
        "def X(): return polars.DataFrame({'a': [0]}).select(X_ + col('a')).item()",
        "X()",
    ),
    "estimator": Part(
        "from sklearn.linear_model import Ridge\nX = Ridge(VALUE)", "X.alpha", "X.alpha = VALUE"
    ),
    "transformer": Part(
        "from sklearn.base import *\nclass X(TransformerMixin, BaseEstimator):\n"
        " def fit(self, x, weight=None): return self\n def transform(self, x): return VALUE",
        "X().fit_transform(0)",
    ),
    "pydantic": Part(
        "import pydantic\nclass X(pydantic.BaseModel):\n NOTE\n n: int = VALUE", "X().n"
    ),
    "validator": Part(
        "import pydantic\nclass X(pydantic.BaseModel):\n n: int\n @pydantic.field_validator('n')\n"
        " @classmethod\n def check(cls, n): return VALUE",
        "X(n=0).n",
    ),
    "attrs": Part(
        "import attrs\n@attrs.frozen\nclass X:\n n: int = attrs.Factory(lambda: VALUE)", "X().n"
    ),
    "joblib": Part("import joblib\n@joblib.Memory().cache\n" + BODY, "X()"),
    "wrapt": Part("import wrapt\n@wrapt.decorator\ndef X_(f, *_): return f()\n@X_\n" + BODY, "X()"),
}


def filled(text: str, name: str, value: int, below: str = "0", note: str = "") -> str:
    text = text.replace("X", name).replace("VALUE", str(value))
    return text.replace("NOTE", note).replace("BELOW", below)
