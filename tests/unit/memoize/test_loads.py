"""Loading a model on first use is no change, and other changes are not taken for it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project
from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing import changes
from tiercluster.memoize.reach.lazy_loads import MAX_LOADED

from .programs import program

Log = pytest.LogCaptureFixture
GLOBAL = "M = None\ndef get(x):\n global M\n if M is None: M = [NAME]\n return M"
LOADERS = {
    "global": GLOBAL,
    "or": "M = None\ndef get(x):\n global M\n M = M or [NAME]\n return M",
    "flag and lock": """
M, T, ready, lock = None, None, False, threading.Lock()
def get(x):
    global M, T, ready
    with lock:
        if not ready:
            M, T = [NAME], {"a": 1}
            ready = True
    return T and M""",
    "separate loader": """
M = None
def load():
    global M
    M = [NAME]
def get(x):
    if M is None: load()
    return M""",
    "one after the other": GLOBAL.replace("get", "first")
    + """
T = None
def get(x):
    global T
    if x == 1: return first(x)
    if T is None: T = [*first(0)]
    return T""",
    "dict": "M = {}\ndef get(x):\n if x not in M: M[x] = [NAME, x]\n return M[x]",
    "dict with get": """
M = {}
def get(x):
    key = str(x)
    model = M.get(key)
    if model is None: model = M[key] = [NAME, x]
    return model""",
    "try": "M = {}\ndef get(x):\n try: return M[x]\n except KeyError: M[x] = [NAME]\n return M[x]",
    "item": "M = {'m': None}\ndef get(x):\n if not M['m']: M['m'] = [NAME]\n return M['m']",
    "list": "M = []\ndef get(x):\n if not M: M.append(NAME)\n return M",
    "default": "def get(x, m={}):\n if x not in m: m[x] = [NAME]\n return m[x]",
    "function attribute": "def get(x):\n if not hasattr(get, 'm'): get.m = [NAME]\n return get.m",
    "class attribute": """
class Models:
    _model = None
    @classmethod
    def get(cls):
        if cls._model is None: cls._model = [NAME]
        return cls._model
def get(x): return Models.get()""",
    "object": """
class Holder:
    def __init__(self, name): self.name, self._model = name, None
    def __call__(self, x):
        if self._model is None: self._model = [self.name]
        return self._model
get = Holder(NAME)""",
    "cached property": """
class Holder:
    @functools.cached_property
    def model(self): return [NAME]
H = Holder()
def get(x): return H.model""",
    "closure": """
def lazy(name):
    model = None
    def get(x):
        nonlocal model
        if model is None: model = [name]
        return model
    return get
get = lazy(NAME)""",
}
SECOND = "\n@cache.cached\ndef g(x):\n RUNS.append(x)\n return get(x)[0]"


@pytest.fixture(autouse=True)
def no_fills(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "_fills", Recent(9))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", LOADERS)
def test_a_load_is_silent_and_another_model_recomputes(
    project: Project, caplog: Log, kind: str
) -> None:
    for name, runs in (("a", [1, 2, 3]), ("a", []), ("b", [1, 2, 3])):
        source = program(f"NAME = {name!r}\n{LOADERS[kind]}", "return get(x)[0]")
        app = project.load(source + SECOND)
        assert [app.f(1), app.f(2), app.g(3), app.f(1)] == [name] * 4
        assert (app.RUNS, caplog.messages) == (runs, [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("start", "change"),
    [
        ("None", "if M is None: M = [x]"),
        ("None", "name = str(x)\n if M is None: M = [name]"),
        ("None", "M = [1]"),
        ("None", "M = (M or 0) + 1"),
        ("None", "if M is None: M = [1, 2]\n M.pop()"),
        ("0", "if M < 5: M += 1"),
        ("{}", "if x not in M: M[x] = len(M)"),
        ("{}", "if 'm' not in M: M['m'] = [x]"),
        ("{}", "if x not in M: M[x] = []\n M[x].append(x)"),
        (f"dict.fromkeys(range(-{MAX_LOADED}, 0))", "if x not in M: M[x] = []"),
        ("set()", "if x not in M: M.add(x)"),
    ],
)
def test_any_other_change_warns(project: Project, caplog: Log, start: str, change: str) -> None:
    app = project.load(program(f"M = {start}", f"global M\n {change}\n return str(M)"))
    app.f(1), app.f(2)
    (warning,) = caplog.messages
    assert "changes the global app.M" in warning


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("step", "answer"),
    [
        ("NAME = 'b'", "a"),
        ("FILE.write_text('b')", "a"),
        ("NAME = 'b'; M = None", "b"),
        ("M = ['b']", "b"),
    ],
)
def test_a_model_that_stays_loaded_after_a_change_of_its_inputs_warns(
    project: Project, tmp_path: Path, caplog: Log, step: str, answer: str
) -> None:
    loader = GLOBAL.replace("[NAME]", "[NAME, FILE.read_text()]")
    app = project.load(program(f"NAME = 'a'\n{loader}", "return get(x)[0]"))
    app.FILE = tmp_path / "weights"
    exec(f"FILE.write_text('old'); f(); {step}", vars(app))  # noqa: S102
    assert app.f() == answer
    assert ["Reset M" in text for text in caplog.messages] == [True] * (answer == "a")


EMBEDDER = """
class Model:
    def __init__(self, name): self.name = name
class Embedder:
    def __init__(self, name): self.name, self.model, self._is_loaded = name, None, False
    @cache.cached
    def embed(self, x):
        RUNS.append(x)
        {}
        return self._answer()
    def _answer(self): return getattr(self.model, "name", None)
    {}
"""
ASSIGN = "self.model = Model(self.name)"
GUARDED = f"if self.model is None: {ASSIGN}"
LOAD = f"def load(self): {ASSIGN}"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("attribute", [".model", "._model"])
@pytest.mark.parametrize(
    ("start", "methods"),
    [
        ("if not self._is_loaded: self.load()", f"{LOAD}; self._is_loaded = True"),
        ("if self.model is None: self.load()", LOAD),
        ("self.load(); self.model.name", f"def load(self):\n        {GUARDED}"),
        (f"{GUARDED}; self.model.limit = 8", "def unload(self): self.model = None"),
    ],
)
def test_a_method_may_load_a_model_into_self(
    project: Project, caplog: Log, attribute: str, start: str, methods: str
) -> None:
    source = program(EMBEDDER.format(start, methods).replace(".model", attribute), "pass")
    for name, runs in (("a", [1, 2]), ("a", []), ("b", [1, 2])):
        app = project.load(source)
        embedder = app.Embedder(name)
        assert list(map(embedder.embed, (1, 2, 1))) == [name] * 3
        assert (app.RUNS, caplog.messages) == (runs, [])
    setattr(embedder, attribute[1:], app.Model("assigned"))
    assert embedder.embed(1) == "assigned"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("start", "methods"),
    [
        (GUARDED, "def predict(self): return self.model.name"),
        (GUARDED, "def predict(self): return self._answer()"),
        (f"{GUARDED}\n        self.model.limit = x", ""),
        ("if self.model is None: self.model = Model(x)", ""),
        ("if self.model is None: self.model = [self.name]", ""),
        ("self.load()", LOAD),
        ("if x: self.load()", LOAD),
        ("if self.model is None: self.load(x)", "def load(self, x): self.model = Model(x)"),
    ],
)
def test_an_assignment_to_self_that_other_code_may_need_is_repeated(
    project: Project, caplog: Log, start: str, methods: str
) -> None:
    app = project.load(program(EMBEDDER.format(start, methods), "pass"))
    for embedder in (app.Embedder("a"), app.Embedder("a")):
        embedder.embed(1)
        assert embedder.model is not None
    assert "modified its argument 'self'" in caplog.text


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("step", "is_outdated"),
    [
        ("NAME = 'b'", True),
        ("FILE.write_text('b')", True),
        ("NAME = 'b'; one.model = None", False),
        ("NAME = 'a '; one = Embedder('')", False),
        ("PROMPT = 'b'", False),
    ],
)
def test_a_model_that_stays_in_self_after_a_change_of_its_inputs_warns(
    project: Project, tmp_path: Path, caplog: Log, step: str, is_outdated: bool
) -> None:
    load = LOAD.replace("self.name", "NAME.strip() + FILE.read_text()")
    source = EMBEDDER.format("if PROMPT and self.model is None: self.load()", load)
    app = project.load(program(f"NAME = PROMPT = 'a'{source}one = Embedder('')", "pass"))
    app.FILE = tmp_path / "weights"
    exec(f"FILE.write_text('old'); one.embed(1); {step}; one.embed(2)", vars(app))  # noqa: S102
    assert ["Reset model" in text for text in caplog.messages] == [True] * is_outdated


@pytest.mark.slow_after_first
@pytest.mark.parametrize("call", ["get()", "get(x)", "get(x=x), get()", "[*map(get, [x])]"])
def test_a_loader_may_have_a_default_that_no_call_replaces(
    project: Project, caplog: Log, call: str
) -> None:
    loader = GLOBAL.replace("(x)", "(x='a')").replace("NAME", "x")
    project.load(program(loader, f"return {call}")).f()
    assert ("changes the global app.M" in caplog.text) == (call != "get()")


FITTED = """
class Encoder:
    def __init__(self): self._vocabulary = None
    def encode(self, words):
        if self._vocabulary is None:
            found = {}
            for word in words: found[word] = len(found)
            self._vocabulary = found
        return [self._vocabulary[word] for word in words]
encode = cache.cached(lambda encoder, words: encoder.encode(words))
"""


def test_what_is_fitted_to_the_arguments_on_first_use_is_state(project: Project) -> None:
    for _ in range(2):
        app = project.load(program(FITTED, "pass"))
        for words in ("xy", "yx"):
            encoder = app.Encoder()
            app.encode(encoder, words)
            assert app.encode(encoder, "y") == [words.index("y")]
