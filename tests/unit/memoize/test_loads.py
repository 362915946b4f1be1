"""Loading a model on first use is no change, and other changes are not taken for it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.projects import Project, fill
from tiercluster.common.recent import Recent
from tiercluster.memoize.hashing import changes
from tiercluster.memoize.reach.lazy_loads import MAX_LOADED

Log = pytest.LogCaptureFixture
LOADERS = {
    "global": """
        M = None
        def get(x):
            global M
            if M is None:
                M = [NAME]
            return M
    """,
    "or": """
        M = None
        def get(x):
            global M
            M = M or [NAME]
            return M
    """,
    "flag and lock": """
        M, T, ready, lock = None, None, False, threading.Lock()
        def get(x):
            global M, T, ready
            with lock:
                if not ready:
                    M, T = [NAME], {"a": 1}
                    ready = True
            return T and M
    """,
    "separate loader": """
        M = None
        def load():
            global M
            M = [NAME]
        def get(x):
            if M is None:
                load()
            return M
    """,
    "one after the other": """
        M = T = None
        def first(x):
            global M
            if M is None:
                M = [NAME]
            return M
        def get(x):
            global T
            if x == 1:
                return first(x)
            if T is None:
                T = [*first(0)]
            return T
    """,
    "dict": """
        M = {}
        def get(x):
            if x not in M:
                M[x] = [NAME, x]
            return M[x]
    """,
    "dict with get": """
        M = {}
        def get(x):
            key = str(x)
            model = M.get(key)
            if model is None:
                model = M[key] = [NAME, x]
            return model
    """,
    "try": """
        M = {}
        def get(x):
            try:
                return M[x]
            except KeyError:
                M[x] = [NAME]
            return M[x]
    """,
    "item": """
        M = {"m": None}
        def get(x):
            if not M["m"]:
                M["m"] = [NAME]
            return M["m"]
    """,
    "list": """
        M = []
        def get(x):
            if not M:
                M.append(NAME)
            return M
    """,
    "default": """
        def get(x, m={}):
            if x not in m:
                m[x] = [NAME]
            return m[x]
    """,
    "function attribute": """
        def get(x):
            if not hasattr(get, "m"):
                get.m = [NAME]
            return get.m
    """,
    "class attribute": """
        class Models:
            _model = None
            @classmethod
            def get(cls):
                if cls._model is None:
                    cls._model = [NAME]
                return cls._model
        def get(x): return Models.get()
    """,
    "object": """
        class Holder:
            def __init__(self, name): self.name, self._model = name, None
            def __call__(self, x):
                if self._model is None:
                    self._model = [self.name]
                return self._model
        get = Holder(NAME)
    """,
    "cached property": """
        class Holder:
            @functools.cached_property
            def model(self): return [NAME]
        H = Holder()
        def get(x): return H.model
    """,
    "closure": """
        def lazy(name):
            model = None
            def get(x):
                nonlocal model
                if model is None:
                    model = [name]
                return model
            return get
        get = lazy(NAME)
    """,
}


@pytest.fixture(autouse=True)
def no_fills(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "_fills", Recent(9))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", LOADERS)
def test_a_load_is_silent_and_another_model_recomputes(
    project: Project, caplog: Log, kind: str
) -> None:
    program = """
        import functools, threading
        from caches import RUNS, cache

        NAME = "$name"
        $loader

        @cache.cached
        def f(x):
            RUNS.append(x)
            return get(x)[0]

        @cache.cached
        def g(x):
            RUNS.append(x)
            return get(x)[0]
    """
    for name, runs in (("a", [1, 2, 3]), ("a", []), ("b", [1, 2, 3])):
        app = project.load(program, name=name, loader=LOADERS[kind])
        assert [app.f(1), app.f(2), app.g(3), app.f(1)] == [name] * 4
        assert (app.RUNS, caplog.messages) == (runs, [])


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("start", "first_step", "second_step"),
    [
        ("None", "if M is None: M = [x]", ""),
        ("None", "name = str(x)", "if M is None: M = [name]"),
        ("None", "M = [1]", ""),
        ("None", "M = (M or 0) + 1", ""),
        ("None", "if M is None: M = [1, 2]", "M.pop()"),
        ("0", "if M < 5: M += 1", ""),
        ("{}", "if x not in M: M[x] = len(M)", ""),
        ("{}", "if 'm' not in M: M['m'] = [x]", ""),
        ("{}", "if x not in M: M[x] = []", "M[x].append(x)"),
        (f"dict.fromkeys(range(-{MAX_LOADED}, 0))", "if x not in M: M[x] = []", ""),
        ("set()", "if x not in M: M.add(x)", ""),
    ],
)
def test_any_other_change_warns(
    project: Project, caplog: Log, start: str, first_step: str, second_step: str
) -> None:
    program = """
        from caches import cache

        M = $start

        @cache.cached
        def f(x):
            global M
            $first_step
            $second_step
            return str(M)
    """
    app = project.load(program, start=start, first_step=first_step, second_step=second_step)
    app.f(1), app.f(2)
    (warning,) = caplog.messages
    assert "changes the global app.M" in warning


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("change", "answer"),
    [
        ("NAME = 'b'", "a"),
        ("FILE.write_text('b')", "a"),
        ("NAME = 'b'; M = None", "b"),
        ("M = ['b']", "b"),
    ],
)
def test_a_model_that_stays_loaded_after_a_change_of_its_inputs_warns(
    project: Project, tmp_path: Path, caplog: Log, change: str, answer: str
) -> None:
    program = """
        from caches import cache

        NAME = "a"
        M = None

        def get():
            global M
            if M is None:
                M = [NAME, FILE.read_text()]
            return M

        @cache.cached
        def f():
            return get()[0]
    """
    app = project.load(program)
    app.FILE = tmp_path / "weights"
    app.FILE.write_text("old")
    app.f()
    exec(change, vars(app))  # noqa: S102
    assert app.f() == answer
    assert ["Reset M" in text for text in caplog.messages] == [True] * (answer == "a")


EMBEDDER = """
    from caches import RUNS, cache

    class Model:
        def __init__(self, name): self.name = name

    class Embedder:
        def __init__(self, name):
            self.name, self.model, self._is_loaded = name, None, False

        @cache.cached
        def embed(self, x):
            RUNS.append(x)
            $start
            return self._answer()

        def _answer(self):
            return getattr(self.model, "name", None)

        $method
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize("attribute", ["model", "_model"])
@pytest.mark.parametrize(
    ("start", "method"),
    [
        pytest.param(
            "if not self._is_loaded: self.load()",
            "def load(self): self.model = Model(self.name); self._is_loaded = True",
            id="a flag",
        ),
        pytest.param(
            "if self.model is None: self.load()",
            "def load(self): self.model = Model(self.name)",
            id="a check in the caller",
        ),
        pytest.param(
            "self.load(); self.model.name",
            """
            def load(self):
                if self.model is None:
                    self.model = Model(self.name)
            """,
            id="a check in the loader",
        ),
        pytest.param(
            "if self.model is None: self.model = Model(self.name); self.model.limit = 8",
            "def unload(self): self.model = None",
            id="no loader",
        ),
    ],
)
def test_a_method_may_load_a_model_into_self(
    project: Project, caplog: Log, attribute: str, start: str, method: str
) -> None:
    program = fill(EMBEDDER, start=start, method=method).replace("self.model", f"self.{attribute}")
    for name, runs in (("a", [1, 2]), ("a", []), ("b", [1, 2])):
        app = project.load(program)
        embedder = app.Embedder(name)
        assert list(map(embedder.embed, (1, 2, 1))) == [name] * 3
        assert (app.RUNS, caplog.messages) == (runs, [])
    setattr(embedder, attribute, app.Model("assigned"))
    assert embedder.embed(1) == "assigned"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("start", "method"),
    [
        (
            "if self.model is None: self.model = Model(self.name)",
            "def predict(self): return self.model.name",
        ),
        (
            "if self.model is None: self.model = Model(self.name)",
            "def predict(self): return self._answer()",
        ),
        pytest.param(
            """
            if self.model is None:
                self.model = Model(self.name)
            self.model.limit = x
            """,
            "",
            id="a setting after the load",
        ),
        ("if self.model is None: self.model = Model(x)", ""),
        ("if self.model is None: self.model = [self.name]", ""),
        ("self.load()", "def load(self): self.model = Model(self.name)"),
        ("if x: self.load()", "def load(self): self.model = Model(self.name)"),
        ("if self.model is None: self.load(x)", "def load(self, x): self.model = Model(x)"),
    ],
)
def test_an_assignment_to_self_that_other_code_may_need_is_repeated(
    project: Project, caplog: Log, start: str, method: str
) -> None:
    app = project.load(EMBEDDER, start=start, method=method)
    for embedder in (app.Embedder("a"), app.Embedder("a")):
        embedder.embed(1)
        assert embedder.model is not None
    assert "modified its argument 'self'" in caplog.text


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("change", "is_outdated"),
    [
        ("NAME = 'b'", True),
        ("FILE.write_text('b')", True),
        ("NAME = 'b'; embedder.model = None", False),
        ("NAME = 'a '; embedder = Embedder('')", False),
        ("PROMPT = 'b'", False),
    ],
)
def test_a_model_that_stays_in_self_after_a_change_of_its_inputs_warns(
    project: Project, tmp_path: Path, caplog: Log, change: str, is_outdated: bool
) -> None:
    app = project.load(
        EMBEDDER,
        start="if PROMPT and self.model is None: self.load()",
        method="def load(self): self.model = Model(NAME.strip() + FILE.read_text())",
    )
    app.NAME = app.PROMPT = "a"
    app.FILE = tmp_path / "weights"
    app.FILE.write_text("old")
    app.embedder = app.Embedder("")

    app.embedder.embed(1)
    exec(change, vars(app))  # noqa: S102
    app.embedder.embed(2)
    assert ["Reset model" in text for text in caplog.messages] == [True] * is_outdated


@pytest.mark.slow_after_first
@pytest.mark.parametrize("call", ["get()", "get(x)", "get(x=x), get()", "[*map(get, [x])]"])
def test_a_loader_may_have_a_default_that_no_call_replaces(
    project: Project, caplog: Log, call: str
) -> None:
    program = """
        from caches import cache

        M = None

        def get(x="a"):
            global M
            if M is None:
                M = [x]
            return M

        @cache.cached
        def f(x):
            return $call
    """
    project.load(program, call=call).f(0)
    assert ("changes the global app.M" in caplog.text) == (call != "get()")


def test_what_is_fitted_to_the_arguments_on_first_use_is_state(project: Project) -> None:
    program = """
        from caches import cache

        class Encoder:
            def __init__(self):
                self._vocabulary = None

            def encode(self, words):
                if self._vocabulary is None:
                    found = {}
                    for word in words:
                        found[word] = len(found)
                    self._vocabulary = found
                return [self._vocabulary[word] for word in words]

        @cache.cached
        def encode(encoder, words):
            return encoder.encode(words)
    """
    for _ in range(2):
        app = project.load(program)
        for words in ("xy", "yx"):
            encoder = app.Encoder()
            app.encode(encoder, words)
            assert app.encode(encoder, "y") == [words.index("y")]
