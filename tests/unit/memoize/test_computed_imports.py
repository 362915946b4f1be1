"""A result depends on the plugins that its run loaded: the user's modules with computed names.

Most tests load a program several times, as if in new processes, and edit something in between.
A program spells a name backwards, as in ``"nigulp"[::-1]``, so that the key cannot find it.
Pydantic's ``ImportString`` stands for a library that loads what a string names, as Hydra does.
The function ``import_optional_dependency`` of pandas stands for a library that asks for a module
but for nothing in it, as `torch.compile` does.
"""

from __future__ import annotations

import decimal
import sys
from contextlib import chdir
from importlib import import_module, reload
from types import ModuleType
from typing import Any

import pytest

from tests.harness.projects import Project, fill
from tiercluster.memoize.calls import plugins

Log = pytest.LogCaptureFixture


PROGRAM = """
    import functools, importlib.util, os, pydoc, runpy, types
    from caches import RUNS, cache

    def file_of(name):
        return os.path.join(os.path.dirname(__file__), name + "yp."[::-1])

    def from_file(name):
        spec = importlib.util.spec_from_file_location(name, file_of(name))
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    MEMO = functools.cache(from_file)

    @cache.cached($options)
    def f(x=0):
        RUNS.append(x)
        name = "nigulp"[::-1]
        return $loader.apply(x)
"""
LOADERS = {
    "import_module": "importlib.import_module(name)",
    "__import__": "__import__(name)",
    "reload": "importlib.reload(__import__(name))",
    "locate": "pydoc.locate(name)",
    "a spec": "from_file(name)",
    "run_path": "types.SimpleNamespace(**runpy.run_path(file_of(name)))",
    "a memo": "functools.reduce(lambda _, load: load(name), [MEMO], 0)",
}
FILES = {
    "plugin.py": """
        import base
        def apply(x): return x + base.N + 10
    """,
    "base.py": "N = 1",
    "unused.py": "",
}


def load_app(project: Project, loader: str, files: dict[str, str], options: str = "") -> Any:
    return project.load(PROGRAM, FILES | files, loader=LOADERS[loader], options=options)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("loader", LOADERS)
def test_an_edit_recomputes_the_first_call_and_later_ones_without_a_warning(
    project: Project, caplog: Log, loader: str
) -> None:
    app = load_app(project, loader, {})
    assert (app.f(1), app.f(2), len(app.RUNS)) == (12, 13, 2)

    # An edit of a module that is never loaded changes nothing.
    app = load_app(project, loader, {"unused.py": "N = 2"})
    assert (app.f(1), app.f(2), len(app.RUNS)) == (12, 13, 0)

    # An edit of the plugin recomputes both calls.
    app = load_app(project, loader, {"plugin.py": FILES["plugin.py"].replace("10", "20")})
    assert (app.f(1), app.f(2), len(app.RUNS)) == (22, 23, 2)

    # So does an edit of a module that the plugin imports.
    app = load_app(project, loader, {"base.py": "N = 2"})
    assert (app.f(1), app.f(2), len(app.RUNS)) == (13, 14, 2)
    assert caplog.messages == []


def test_a_module_counts_that_was_imported_before_the_call(project: Project) -> None:
    for n in (1, 2):
        app = load_app(project, "import_module", {"base.py": f"N = {n}"})
        import_module("plugin")
        assert app.f() == 10 + n


@pytest.mark.slow
def test_what_a_module_reads_during_its_import_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    base = """
        import os
        N = int(os.getenv("OFFSET"))
    """
    for n in (1, 2):
        monkeypatch.setenv("OFFSET", str(n))
        app = load_app(project, "import_module", {"base.py": base})
        assert (app.f(0), app.f(1)) == (10 + n, 11 + n)


@pytest.mark.slow
def test_a_plugin_counts_that_was_loaded_for_another_function(project: Project) -> None:
    program = """
        import functools, importlib.util, os
        from caches import cache

        @functools.cache
        def load(name):
            path = os.path.join(os.path.dirname(__file__), name + "yp."[::-1])
            spec = importlib.util.spec_from_file_location(name, path)
            module = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(module)
            return module

        @cache.cached
        def first(name):
            return bool(load(name))

        @cache.cached
        def second():
            return load("nigulp"[::-1]).apply()
    """
    for n in (10, 20):
        app = project.load(program, {"plugin.py": "def apply(): return $n"}, n=n)
        assert (app.first("plugin"), app.second()) == (True, n)


def test_a_plugin_counts_that_a_library_has_loaded_for_another_function(project: Project) -> None:
    """The user's code has no import by a computed name."""
    program = """
        from pydantic import ImportString, TypeAdapter
        from caches import cache

        @cache.cached
        def first():
            return bool(TypeAdapter(ImportString).validate_python("nigulp"[::-1]))

        @cache.cached
        def second():
            return TypeAdapter(ImportString).validate_python("nigulp"[::-1]).apply()
    """
    for n in (10, 20):
        app = project.load(program, {"plugin.py": "def apply(): return $n"}, n=n)
        assert (app.first(), app.second()) == (True, n)


def test_a_loaded_module_counts_that_a_library_finds_by_a_string(project: Project) -> None:
    program = """
        from pydantic import ImportString, TypeAdapter
        from caches import cache

        @cache.cached
        def f(name):
            return TypeAdapter(ImportString).validate_python(name)()
    """
    for n in (10, 20):
        app = project.load(program, {"plugin.py": "def apply(): return $n"}, n=n)
        import_module("plugin")
        assert app.f("plugin.apply") == n


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("load", ["POINT.load", "functools.cache(POINT.load)"])
def test_an_entry_point_counts_that_no_string_of_the_call_names(
    project: Project, caplog: Log, load: str, is_loaded: bool
) -> None:
    program = """
        import functools
        from importlib.metadata import EntryPoint
        from caches import RUNS, cache

        POINT = EntryPoint("p", "plugin:apply", "group")
        load = $load

        @cache.cached
        def f(x):
            RUNS.append(x)
            return load()(x)
    """
    for n, misses in ((10, 2), (10, 0), (20, 2)):
        app = project.load(program, {"plugin.py": "def apply(x): return $n"}, load=load, n=n)
        if is_loaded:
            import_module("plugin")
        assert (app.f(1), app.f(2), len(app.RUNS)) == (n, n, misses)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("helper", "name"),
    [
        pytest.param("from plugin import helper", "'plugin:apply'", id="imported"),
        pytest.param(
            """
            def helper(x):
                if x:
                    import plugin
                    plugin.helper(x)
            """,
            "'ylppa:nigulp'[::-1]",
            id="imported in a branch",
        ),
    ],
)
def test_a_plugin_counts_although_the_key_has_other_code_of_its_module(
    project: Project, helper: str, name: str
) -> None:
    program = """
        from importlib.metadata import EntryPoint
        from caches import cache

        $helper

        @cache.cached
        def f(x):
            helper(x)
            return EntryPoint("p", $name, "group").load()()
    """
    plugin = """
        helper = lambda x: x
        apply = lambda: $n
    """
    for n in (10, 20):
        app = project.load(program, {"plugin.py": plugin}, helper=helper, name=name, n=n)
        assert app.f(0) == n


@pytest.mark.parametrize(
    "result",
    [
        "pandas.compat._optional.import_optional_dependency(plugin.apply.__module__).apply()",
        "resources.files('shop') and 1",
        "pandas.Series([1]).size",
    ],
)
def test_a_request_for_known_code_or_for_data_does_not_make_other_modules_count(
    project: Project, result: str
) -> None:
    program = """
        import base, pandas, plugin, shop
        from importlib import resources
        from caches import RUNS, cache

        @cache.cached
        def first():
            return bool(pandas.compat._optional.import_optional_dependency(plugin.apply.__module__))

        @cache.cached
        def f():
            RUNS.append(0)
            return $result
    """
    files = {
        "plugin.py": "plugin = apply = lambda: 1",  # the module's own name asks for nothing in it
        "base.py": "N = $n",
        "shop/__init__.py": "",
    }
    for n, misses in ((1, 1), (2, 0)):
        app = project.load(program, files, result=result, n=n)
        assert (app.first(), app.f(), len(app.RUNS)) == (True, 1, misses)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("used", "base"),
    [
        pytest.param("base.get()", "get = lambda: $n", id="a function"),
        pytest.param(
            "base.get()",
            """
            import functools
            @functools.cache
            def get(): return $n
            """,
            id="a memoized function",
        ),
        pytest.param(
            "base.Options().n",
            """
            class A: n = 1
            class B: n = 2
            class Options([0, A, B][$n]): ...
            """,
            id="a base class",
        ),
        pytest.param("__import__('esab'[::-1]).get()", "get = lambda: $n", id="another plugin"),
    ],
)
def test_what_a_loaded_plugin_uses_counts_although_no_string_of_the_call_names_it(
    project: Project, used: str, base: str
) -> None:
    program = """
        from pydantic import ImportString, TypeAdapter
        from caches import RUNS, cache
        from plugin import helper

        @cache.cached
        def f():
            RUNS.append(0)
            return helper(TypeAdapter(ImportString).validate_python("ylppa:nigulp"[::-1])())
    """
    plugin = """
        import base
        helper = lambda x: x
        apply = lambda: $used
    """
    for n, misses in ((1, 1), (1, 0), (2, 1)):
        app = project.load(program, {"plugin.py": plugin, "base.py": base}, used=used, n=n)
        assert (app.f(), len(app.RUNS)) == (n, misses)


def test_a_module_counts_that_has_only_set_up_a_library_for_a_plugin(project: Project) -> None:
    """As one does that calls `gym.register`."""
    program = """
        import setting
        from pydantic import ImportString, TypeAdapter
        from caches import cache

        @cache.cached
        def f():
            return TypeAdapter(ImportString).validate_python("ylppa:nigulp"[::-1])()
    """
    files = {
        "plugin.py": """
            import decimal
            apply = lambda: decimal.getcontext().prec
        """,
        "setting.py": """
            import decimal
            decimal.getcontext().prec = $n
        """,
    }
    for n in (11, 12):
        with decimal.localcontext():
            app = project.load(program, files, n=n)
            import_module("plugin")
            assert app.f() == n


def test_a_module_counts_by_its_file_if_it_is_known_and_nothing_in_it_is_asked_for(
    project: Project, caplog: Log
) -> None:
    program = """
        import pandas, plugin
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            module = pandas.compat._optional.import_optional_dependency(plugin.apply.__module__)
            return getattr(module, "rehto"[::-1])()
    """
    plugin = """
        import time
        BEGAN = time.time()
        apply = lambda: 1
        log = lambda: BEGAN
        other = lambda: $n
    """
    for n, misses in ((1, 1), (1, 0), (2, 1)):
        app = project.load(program, {"plugin.py": plugin}, n=n)
        assert (app.f(), len(app.RUNS)) == (n, misses)
    assert caplog.messages == []


def test_an_entry_point_counts_with_its_helpers_although_its_module_is_known(
    project: Project,
) -> None:
    program = """
        from importlib.metadata import EntryPoint
        from caches import cache
        from plugin import helper

        @cache.cached
        def f():
            return helper(EntryPoint("p", "ylppa:nigulp"[::-1], "group").load()())
    """
    files = {
        "plugin.py": """
            import base
            helper = lambda x: x
            apply = lambda: base.get()
        """,
        "base.py": "get = lambda: $n",
    }
    for n in (1, 2):
        assert project.load(program, files, n=n).f() == n


def run_script(project: Project, patch: pytest.MonkeyPatch, text: str, *, has_file: bool) -> Any:
    """Run ``text`` as the main program of a project, or as a notebook's cell."""
    script = ModuleType("__main__")
    path = project.checkout / "main.py"
    if has_file:
        path.write_text(text)
        script.__file__ = str(path)
        patch.setattr(plugins, "_PROCESS_START_NS", path.stat().st_ctime_ns)
    patch.setitem(sys.modules, "__main__", script)
    exec(compile(text, path, "exec"), vars(script))  # noqa: S102 - as Python runs a script
    return script


NET = """
    import time
    BEGAN = time.time()

    class Net:
        def get(self):
            return SIZE + $n
"""


@pytest.mark.slow
@pytest.mark.parametrize("decorator", ["", "@functools.cache"])
def test_a_class_counts_that_a_library_finds_in_the_script(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log, decorator: str
) -> None:
    program = """
        import functools
        from pydantic import ImportString, TypeAdapter
        from caches import RUNS, cache

        $decorator
        def find_class():
            return TypeAdapter(ImportString).validate_python("teN:__niam__"[::-1])

        @cache.cached
        def f(x):
            RUNS.append(x)
            return find_class()().get()
    """
    # The first run, a repeat, an edit of the class, and a new value of a global that it reads.
    for n, size, misses in ((1, 10, 2), (1, 10, 0), (2, 10, 2), (2, 20, 2)):
        app = project.load(program, decorator=decorator)
        run_script(project, monkeypatch, fill(NET, n=n), has_file=True).SIZE = size
        assert (app.f(1), app.f(2), len(app.RUNS)) == (size + n, size + n, misses)
    assert caplog.messages == []


def test_nothing_is_stored_if_such_a_script_was_edited_until_it_runs_again(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log
) -> None:
    program = """
        from pydantic import ImportString, TypeAdapter
        from caches import cache

        @cache.cached
        def get():
            return TypeAdapter(ImportString).validate_python("teN:__niam__"[::-1])().get()
    """
    app = project.load(program)
    for n, reason in ((1, "not stored"), (2, "hit")):  # the second as by ``%run``
        run_script(project, monkeypatch, fill(NET, n=n), has_file=True).SIZE = 0
        monkeypatch.setattr(plugins, "_PROCESS_START_NS", 0)
        assert (app.get(), app.get.explain().reason) == (n, reason)
    assert "main.py was edited after it was imported" in caplog.text


def test_the_script_does_not_count_if_a_library_asks_for_nothing_in_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import pandas
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            return bool(pandas.compat._optional.import_optional_dependency(Net.__module__))
    """
    script = """
        $net
        UNUSED = $unused
    """
    for unused, misses in ((1, 1), (2, 0)):
        app = project.load(program)
        text = fill(script, net=NET, n=0, unused=unused)
        app.Net = run_script(project, monkeypatch, text, has_file=True).Net
        assert (app.f(), len(app.RUNS)) == (True, misses)


def test_the_script_counts_if_the_users_code_asks_for_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
        import importlib
        from caches import cache

        @cache.cached
        def f():
            return getattr(importlib.import_module("__main__"), "teg"[::-1])()
    """
    for n in (1, 2):
        app = project.load(program)
        run_script(project, monkeypatch, f"get = lambda: {n}", has_file=True)
        assert app.f() == n


@pytest.mark.parametrize(
    ("lookup", "given"),
    [
        (
            "getattr(importlib.import_module(x['module']), x['class'])",
            {"module": "__main__", "class": "Net"},
        ),
        ("pydoc.locate(x)", "__main__.Net"),
    ],
)
def test_a_class_of_the_script_counts_that_an_argument_names(
    project: Project, monkeypatch: pytest.MonkeyPatch, lookup: str, given: object
) -> None:
    program = """
        import importlib, pydoc
        from caches import RUNS, cache

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $lookup().get()
    """
    # The first run, a repeat, an edit of the class, and a new value of a global that it reads.
    for n, size, misses in ((1, 10, 1), (1, 10, 0), (2, 10, 1), (2, 20, 1)):
        app = project.load(program, lookup=lookup)
        run_script(project, monkeypatch, fill(NET, n=n), has_file=True).SIZE = size
        assert (app.f(given), len(app.RUNS)) == (size + n, misses)


def test_the_script_counts_if_a_plugin_calls_back_into_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    plugin = """
        import base
        def apply(x): return base.hook()
    """
    script = """
        import base
        base.hook = lambda: $n
    """
    for n in (1, 2):
        app = load_app(project, "import_module", {"plugin.py": plugin})
        run_script(project, monkeypatch, fill(script, n=n), has_file=True)
        assert app.f() == n


@pytest.mark.parametrize("advice", ["", "depends_on=[Net]"])
def test_a_class_that_a_library_finds_in_a_notebook_gets_a_warning_which_its_advice_ends(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log, advice: str
) -> None:
    program = """
        from __main__ import Net
        from pydantic import ImportString, TypeAdapter
        from caches import RUNS, cache

        @cache.cached($advice)
        def f():
            RUNS.append(0)
            return TypeAdapter(ImportString).validate_python("teN:__niam__"[::-1])().get()
    """
    run_script(project, monkeypatch, fill(NET, n=1), has_file=False).SIZE = 0
    app = project.load(program, advice=advice)
    assert (app.f(), app.f(), len(app.RUNS)) == (1, 1, 1 if advice else 2)
    assert len(caplog.messages) == caplog.text.count("finds __main__.Net ") == (not advice)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("name", "file"),
    [("extra", "extra.py"), ("shop.extra", "shop/extra.py"), ("extra", "extra/__init__.py")],
)
def test_a_plugin_counts_that_was_missing_when_the_function_last_ran(
    project: Project, name: str, file: str
) -> None:
    program = """
        import importlib
        from caches import RUNS, cache

        @cache.cached
        def f(name):
            RUNS.append(name)
            try:
                return importlib.import_module(name).N
            except ImportError:
                return 0
    """
    # The first run, an unrelated new module, and the plugin itself.
    for added, n, misses in (({}, 0, 1), ({"other.py": ""}, 0, 0), ({file: "N = 1"}, 1, 1)):
        app = project.load(program, {"shop/__init__.py": "", **added})
        assert (app.f(name), len(app.RUNS)) == (n, misses)


def test_old_code_is_not_stored_under_the_hash_of_an_edited_file(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = load_app(project, "import_module", {})
    assert app.f() == 11
    (project.checkout / "base.py").write_text("N = 200")
    assert (app.f(), app.f.explain().reason) == (11, "not stored")
    assert "base.py was edited after it was imported" in caplog.text
    reload(sys.modules["base"])
    assert (app.f(), bool(app.f.explain())) == (210, True)


CONFIG = """
import logging, re, time
N, BEGAN, RATES, SEEN, log = 0, time.time(), {"a": 0}, [], logging.getLogger("config")
class Options:
    n = 0
    class Inner: n = 0
def get(): return log.debug("asked") or N
def set_up(n):
    global N, PATTERN
    PATTERN = re.compile(str(n))
    N = RATES["b"] = Options.n = Options.Inner.n = n
    Options.held = Options()
    Options.held.m = n
"""
# Plugins that read the value which `set_up` assigns, each in a different way.
READERS = {
    "an attribute": """
        import config
        def apply(x): return config.N
    """,
    "a copy": """
        from config import N
        def apply(x): return N
    """,
    "a star": """
        from config import *
        def apply(x): return N
    """,
    "a class": """
        from config import Options
        def apply(x): return Options.n
    """,
    "a nested class": """
        from config import Options
        def apply(x): return Options.Inner.n
    """,
    "an object in a class": """
        from config import Options
        def apply(x): return Options.held.m
    """,
    "a helper": """
        def apply(x):
            import config
            return config.get()
    """,
    "another module": """
        from base import RATES
        def apply(x): return RATES["b"]
    """,
    "a method": """
        import config
        def apply(x): return config.PATTERN.search("012").start()
    """,
    "a chain": """
        import base
        def apply(x): return base.config.N
    """,
    "a namesake": """
        import config
        class Model:
            def __init__(self): self.N = config.N
        def apply(x): return Model().N
    """,
    "a program": """
        import config
        if __name__ == "__main__":

            config.BEGAN
        def apply(x): return config.N
    """,
    "a program with an else": """
        import config
        if __name__ == "__main__":
            config.BEGAN
        else:
            def apply(x): return config.N
    """,
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("loader", "reader"),
    [(loader, "an attribute") for loader in LOADERS]
    + [("import_module", reader) for reader in list(READERS)[1:]],
)
def test_a_variable_counts_that_only_a_plugin_reads(
    project: Project, caplog: Log, loader: str, reader: str
) -> None:
    base = """
        import config
        from config import RATES
        A = config.RATES["a"]
    """
    files = {"plugin.py": READERS[reader], "config.py": CONFIG, "base.py": base}
    # The first value, the same value, a new value, and the first value again.
    for n, misses in ((1, 2), (1, 0), (2, 2), (1, 0)):
        app = load_app(project, loader, files)
        import_module("config").set_up(n)
        assert (app.f(1), app.f(2), app.f(1), len(app.RUNS)) == (n, n, n, misses)
        assert misses or "plugin" not in sys.modules
    assert caplog.messages == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lookup", "argument"),
    [
        ("import_module(x[:0] + 'nigulp'[::-1]).apply", "other"),
        ("__import__(x).apply", "plugin"),
        ("locate('plugin.apply')", "other"),
    ],
)
def test_a_variable_counts_in_a_plugin_that_the_program_has_loaded(
    project: Project, lookup: str, argument: str
) -> None:
    program = """
        from importlib import import_module
        from pydoc import locate
        from caches import RUNS, cache

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $lookup()
    """
    for n, misses in ((1, 1), (2, 1), (1, 0)):
        app = project.load(program, {"plugin.py": "apply = lambda: N"}, lookup=lookup)
        vars(import_module("plugin"))["N"] = n
        assert (app.f(argument), len(app.RUNS)) == (n, misses)


@pytest.mark.slow
def test_a_file_counts_only_in_the_functions_of_a_plugin_that_the_call_names(
    project: Project,
) -> None:
    plugin = """
        import subprocess
        log = lambda: "out.txt"
        def apply(x): return subprocess.check_output(["cat", "in.txt"], text=True)
    """
    # The first run, a change of the file that only `log` names, and a change of the input.
    for read, written, misses in (("1", "", 1), ("1", "a", 0), ("22", "a", 1)):
        files = {"plugin.py": plugin, "in.txt": read, "out.txt": written}
        app = load_app(project, "import_module", files, "untracked=['program:cat']")
        with chdir(project.checkout):
            assert (app.f(), len(app.RUNS)) == (read, misses)


@pytest.mark.slow
def test_a_module_is_no_plugin_just_because_a_string_names_it(project: Project) -> None:
    program = """
        import importlib
        from caches import RUNS, cache

        @cache.cached
        def f():
            RUNS.append(0)
            return importlib.import_module("json").dumps("model")
    """
    model = """
        import time
        BEGAN = time.time()
        def f(): return BEGAN
    """
    for misses in (1, 0):
        app = project.load(program, {"model.py": model})
        import_module("model")
        assert (app.f(), len(app.RUNS)) == ('"model"', misses)


@pytest.mark.slow
def test_what_a_plugin_has_read_for_an_earlier_call_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log
) -> None:
    plugin = """
        import functools, os
        get = functools.cache(lambda: int(os.environ["OFFSET"]))
        apply = lambda x: get()
    """
    for n, misses in ((1, 2), (2, 2), (1, 0)):
        monkeypatch.setenv("OFFSET", str(n))
        app = load_app(project, "import_module", {"plugin.py": plugin})
        assert (app.f(1), app.f(2), len(app.RUNS)) == (n, n, misses)
    assert caplog.messages == []


@pytest.mark.slow
def test_an_old_value_in_a_plugins_memo_does_not_outlive_the_process(project: Project) -> None:
    files = {
        "plugin.py": """
            import base
            def apply(x): return base.settings()
        """,
        "base.py": """
            import functools
            N = 1
            @functools.cache
            def settings(): return N
        """,
    }
    for is_filled_before, expected in ((True, 1), (False, 2)):
        app = load_app(project, "import_module", files)
        base = vars(import_module("base"))
        if is_filled_before:
            base["settings"]()
        base["N"] = 2
        assert app.f() == expected


@pytest.mark.slow
def test_a_loaded_plugin_with_a_composed_name_counts_beside_one_that_a_run_loads(
    project: Project,
) -> None:
    program = """
        import importlib
        from caches import cache

        @cache.cached
        def f(letter):
            return importlib.import_module(f"model_{letter}").apply()
    """
    files = {"model_a.py": "def apply(): return N", "model_b.py": "def apply(): return 0"}
    for n in (1, 2):
        app = project.load(program, files)
        vars(import_module("model_a"))["N"] = n
        assert (app.f("b"), app.f("a")) == (0, n)


@pytest.mark.slow
@pytest.mark.parametrize("made", ["lambda n=n: n", "lambda: n"])
def test_a_value_counts_that_a_plugins_helper_holds(project: Project, made: str) -> None:
    files = {
        "plugin.py": """
            import base
            def apply(x): return base.get()
        """,
        "base.py": f"def make(n): return {made}",
    }
    for n, misses in ((1, 1), (2, 1), (1, 0)):
        app = load_app(project, "import_module", files)
        base = vars(import_module("base"))
        base["get"] = base["make"](n)
        assert (app.f(), len(app.RUNS)) == (n, misses)


def test_a_method_with_a_memo_does_not_keep_a_plugin_from_hitting(project: Project) -> None:
    files = {
        "plugin.py": """
            import base
            def apply(x): return base.Net().get()
        """,
        "base.py": """
            class Net:
                def get(self, memo={}): return memo.setdefault(0, 1)
        """,
    }
    for misses in (1, 0):
        app = load_app(project, "import_module", files)
        import_module("base")
        assert (app.f(), len(app.RUNS)) == (1, misses)


def test_a_request_for_a_module_leaves_the_callers_variables_alone(project: Project) -> None:
    program = """
        import base, importlib
        from caches import cache

        @cache.cached
        def f(x):
            given = locals()
            del given["x"]
            importlib.import_module("base")
            return list(given)
    """
    assert project.load(program, FILES).f(0) == []


@pytest.mark.usefixtures("lenient")
def test_a_variable_without_a_hash_in_a_plugin_keeps_the_result_from_being_stored(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The tests share a client, which may just have logged an error for another `app.f`.
    monkeypatch.setattr("tiercluster.procedures.failures.QUIET_S", 0)
    files = {
        "plugin.py": """
            import base
            def apply(x): return next(base.NUMBERS)
        """,
        "base.py": "NUMBERS = (n for n in range(3))",
    }
    app = load_app(project, "import_module", files)
    assert app.f() != app.f()
    assert "the global base.NUMBERS cannot be hashed" in caplog.text


def test_a_variable_counts_that_is_set_between_two_calls(project: Project) -> None:
    app = load_app(project, "import_module", {})
    base = vars(import_module("base"))
    assert app.f() == 11
    base["N"] = 2
    assert (app.f(), app.f(), len(app.RUNS)) == (12, 12, 2)


def test_a_miss_that_loads_a_plugin_leaves_the_other_results_valid(project: Project) -> None:
    base = """
        import time
        N = time.time()
    """
    for numbers in ((1,), (0, 1)):
        app = load_app(project, "import_module", {"base.py": base})
        assert all(map(app.f, numbers))
        assert len(app.RUNS) == 1


@pytest.mark.slow
def test_a_caller_depends_on_the_variables_behind_a_hit(project: Project) -> None:
    program = """
        import importlib
        from caches import cache

        @cache.cached
        def inner():
            return importlib.import_module("plugin").apply(0)

        @cache.cached
        def outer():
            return inner()
    """
    for n, name in ((1, "inner"), (1, "outer"), (2, "outer")):
        app = project.load(program, FILES)
        vars(import_module("base"))["N"] = n
        assert getattr(app, name)() == 10 + n


def test_a_variable_that_a_plugin_changes_gets_a_warning_which_its_advice_ends(
    project: Project, caplog: Log
) -> None:
    plugin = """
        import config
        def apply(x): return config.SEEN.append(x) or len(config.SEEN)
    """
    files = {"plugin.py": plugin, "config.py": CONFIG}
    advice = "untracked=['config.SEEN']"
    for options, misses, warnings in (("", 1, 1), (advice, None, 0), (advice, 0, 0)):
        caplog.clear()
        app = load_app(project, "import_module", files, options)
        import_module("config")
        app.f()
        assert misses in (None, len(app.RUNS))
        assert len(caplog.messages) == caplog.text.count("the global config.SEEN") == warnings


def test_without_a_watch_there_is_a_warning_instead(project: Project, caplog: Log) -> None:
    load_app(project, "import_module", {}, "watch=False").f()
    assert "runs without the cache: the module app uses importlib.import_module" in caplog.text
