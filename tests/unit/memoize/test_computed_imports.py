"""A result depends on the plugins that its run loaded: the user's modules with computed names.

Most tests load a program several times, as if in new processes, and edit something in between.
``app.f`` is the program's cached function, and ``app.RUNS`` has an item for each of its misses.
"""

from __future__ import annotations

import decimal
import sys
from contextlib import chdir
from importlib import import_module, reload
from types import ModuleType
from typing import Any

import pytest

from tests.harness.projects import Project
from tiercluster.memoize.calls import plugins

from .programs import program

Log = pytest.LogCaptureFixture


def hidden(text: str) -> str:
    """Return an expression that computes a string at run time, so the key cannot find it."""
    return f"{text[::-1]!r}[::-1]"


HELPERS = f"""
import importlib.util, pydoc, runpy, types

def file_of(name):
    return os.path.join(os.path.dirname(__file__), name + {hidden(".py")})

def from_file(name):
    spec = importlib.util.spec_from_file_location(name, file_of(name))
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
"""
# Expressions that load the module called ``name``.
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
    "plugin.py": "import base\ndef apply(x): return x + base.N + 10",
    "base.py": "N = 1",
    "unused.py": "",
}
# A library function that loads what a string such as "plugin:apply" names, as Hydra does.
IMPORT_STRING = "pydantic.TypeAdapter(pydantic.ImportString).validate_python"
PLUGIN = hidden("plugin")
PLUGIN_APPLY = hidden("plugin:apply")


def load_app(project: Project, loader: str, files: dict[str, str], options: str = "") -> Any:
    """Load a program whose ``f(x)`` gets the plugin with a loader, and returns its ``apply(x)``."""
    above = f"{HELPERS}MEMO = functools.cache(from_file)"
    body = f"name = {PLUGIN}\n return {LOADERS[loader]}.apply(x)"
    return project.load(program(above, body, options), FILES | files)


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


def test_what_a_module_reads_during_its_import_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    for n in (1, 2):
        monkeypatch.setenv("OFFSET", str(n))
        app = load_app(
            project, "import_module", {"base.py": "import os\nN = int(os.getenv('OFFSET'))"}
        )
        assert (app.f(0), app.f(1)) == (10 + n, 11 + n)


def test_a_plugin_counts_that_was_loaded_for_another_function(project: Project) -> None:
    for n in (10, 20):
        above = f"{HELPERS}MEMO = functools.cache(from_file)\n"
        above += "first = cache.cached(lambda name: bool(MEMO(name)))"
        source = program(above, f"return MEMO({PLUGIN}).apply(x)")
        app = project.load(source, {"plugin.py": f"def apply(x): return {n}"})
        assert (app.first("plugin"), app.f()) == (True, n)


def test_a_plugin_counts_that_a_library_has_loaded_for_another_function(project: Project) -> None:
    """As Hydra does. The user's code has no import by a computed name."""
    load = f"{IMPORT_STRING}({PLUGIN})"
    above = f"import pydantic\nfirst = cache.cached(lambda: bool({load}))"
    for n in (10, 20):
        files = {"plugin.py": f"def apply(x): return {n}"}
        app = project.load(program(above, f"return {load}.apply(x)"), files)
        assert (app.first(), app.f()) == (True, n)


def test_a_loaded_module_counts_that_a_library_finds_by_a_string(project: Project) -> None:
    load = f"{IMPORT_STRING}(x)"
    for n in (10, 20):
        files = {"plugin.py": f"def apply(): return {n}"}
        app = project.load(program("import pydantic", f"return {load}()"), files)
        import_module("plugin")
        assert app.f("plugin.apply") == n


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("load", ["POINT.load", "functools.cache(POINT.load)"])
def test_an_entry_point_counts_that_no_string_of_the_call_names(
    project: Project, caplog: Log, load: str, is_loaded: bool
) -> None:
    above = "from importlib.metadata import EntryPoint\n"
    above += f"POINT = EntryPoint('p', 'plugin:apply', 'group')\nload = {load}"
    for n, misses in ((10, 2), (10, 0), (20, 2)):
        files = {"plugin.py": f"def apply(x): return {n}"}
        app = project.load(program(above, "return load()(x)"), files)
        if is_loaded:
            import_module("plugin")
        assert (app.f(1), app.f(2), len(app.RUNS)) == (n, n, misses)
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("above", "name"),
    [
        ("from plugin import helper", "'plugin:apply'"),
        ("def helper(x):\n if x:\n  import plugin\n  plugin.helper(x)", PLUGIN_APPLY),
    ],
)
def test_a_plugin_counts_although_the_key_has_other_code_of_its_module(
    project: Project, above: str, name: str
) -> None:
    above = f"from importlib.metadata import EntryPoint\n{above}"
    body = f"helper(x)\n return EntryPoint('p', {name}, 'group').load()()"
    for n in (10, 20):
        files = {"plugin.py": f"helper = lambda x: x\napply = lambda: {n}"}
        assert project.load(program(above, body), files).f() == n


# A library asks for the plugin's module, but for nothing in it.
ASK_FOR_MODULE = "pandas.compat._optional.import_optional_dependency(plugin.apply.__module__)"


@pytest.mark.parametrize(
    "body",
    [
        f"return {ASK_FOR_MODULE}.apply()",  # as `torch.compile` does
        "return resources.files('shop') and 1",
        "return pandas.Series([1]).size",
    ],
)
def test_a_request_for_known_code_or_for_data_does_not_make_other_modules_count(
    project: Project, body: str
) -> None:
    above = "import base, pandas, plugin, shop\nfrom importlib import resources\n"
    above += f"first = cache.cached(lambda: bool({ASK_FOR_MODULE}))"
    for n, misses in ((1, 1), (2, 0)):
        plugin = "plugin = apply = lambda: 1"  # the module's own name asks for nothing in it
        files = {"plugin.py": plugin, "base.py": f"N = {n}", "shop/__init__.py": ""}
        app = project.load(program(above, body), files)
        assert (app.first(), app.f(), len(app.RUNS)) == (True, 1, misses)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("used", "base"),
    [
        ("base.get()", "get = lambda: {}"),
        ("base.get()", "import functools\n@functools.cache\ndef get(): return {}"),
        ("base.Options().n", "class A: n = 1\nclass B: n = 2\nclass Options([0, A, B][{}]): ..."),
        (f"__import__({hidden('base')}).get()", "get = lambda: {}"),
    ],
)
def test_what_a_loaded_plugin_uses_counts_although_no_string_of_the_call_names_it(
    project: Project, used: str, base: str
) -> None:
    above = "import pydantic\nfrom plugin import helper"
    source = program(above, f"return helper({IMPORT_STRING}({PLUGIN_APPLY})())")
    plugin = f"import base\nhelper = lambda x: x\napply = lambda: {used}"
    for n, misses in ((1, 1), (1, 0), (2, 1)):
        app = project.load(source, {"plugin.py": plugin, "base.py": base.format(n)})
        assert (app.f(), len(app.RUNS)) == (n, misses)


def test_a_module_counts_that_has_only_set_up_a_library_for_a_plugin(project: Project) -> None:
    """As one does that calls `gym.register`."""
    source = program("import pydantic, setting", f"return {IMPORT_STRING}({PLUGIN_APPLY})()")
    plugin = "import decimal\napply = lambda: decimal.getcontext().prec"
    for n in (11, 12):
        files = {
            "plugin.py": plugin,
            "setting.py": f"import decimal\ndecimal.getcontext().prec = {n}",
        }
        with decimal.localcontext():
            app = project.load(source, files)
            import_module("plugin")
            assert app.f() == n


def test_a_module_counts_by_its_file_if_it_is_known_and_nothing_in_it_is_asked_for(
    project: Project, caplog: Log
) -> None:
    body = f"return getattr({ASK_FOR_MODULE}, {hidden('other')})()"
    plugin = "import time\nT = time.time()\napply = lambda: 1\nlog = lambda: T\nother = lambda: {}"
    for n, misses in ((1, 1), (1, 0), (2, 1)):
        app = project.load(program("import pandas, plugin", body), {"plugin.py": plugin.format(n)})
        assert (app.f(), len(app.RUNS)) == (n, misses)
    assert caplog.messages == []


def test_an_entry_point_counts_with_its_helpers_although_its_module_is_known(
    project: Project,
) -> None:
    above = "from importlib.metadata import EntryPoint\nfrom plugin import helper"
    body = f"return helper(EntryPoint('p', {PLUGIN_APPLY}, 'group').load()())"
    plugin = "import base\nhelper = lambda x: x\napply = lambda: base.get()"
    for n in (1, 2):
        files = {"plugin.py": plugin, "base.py": f"get = lambda: {n}"}
        assert project.load(program(above, body), files).f() == n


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


NET = "import time\nBEGAN = time.time()\nclass Net:\n def get(self): return SIZE + {}"
FIND_NET = f"{IMPORT_STRING}({hidden('__main__:Net')})"


@pytest.mark.parametrize("load", ["load", "functools.cache(load)"])
def test_a_class_counts_that_a_library_finds_in_the_script(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log, load: str
) -> None:
    above = f"import pydantic\nload = lambda: {FIND_NET}\nload = {load}"
    # The first run, a repeat, an edit of the class, and a new value of a global that it reads.
    for n, size, misses in ((1, 10, 2), (1, 10, 0), (2, 10, 2), (2, 20, 2)):
        app = project.load(program(above, "return load()().get()"))
        run_script(project, monkeypatch, NET.format(n), has_file=True).SIZE = size
        assert (app.f(1), app.f(2), len(app.RUNS)) == (size + n, size + n, misses)
    assert caplog.messages == []


def test_nothing_is_stored_if_such_a_script_was_edited_until_it_runs_again(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log
) -> None:
    above = f"import pydantic\nget = cache.cached(lambda: {FIND_NET}().get())"
    get = project.load(program(above, "return")).get
    for n, reason in ((1, "not stored"), (2, "hit")):  # the second as by ``%run``
        run_script(project, monkeypatch, NET.format(n), has_file=True).SIZE = 0
        monkeypatch.setattr(plugins, "_PROCESS_START_NS", 0)
        assert (get(), get.explain().reason) == (n, reason)
    assert "main.py was edited after it was imported" in caplog.text


def test_the_script_does_not_count_if_a_library_asks_for_nothing_in_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As `torch.compile` does."""
    body = "return bool(pandas.compat._optional.import_optional_dependency(Net.__module__))"
    for n, misses in ((1, 1), (2, 0)):
        app = project.load(program("import pandas", body))
        app.Net = run_script(project, monkeypatch, f"{NET.format(0)}\nN = {n}", has_file=True).Net
        assert (app.f(), len(app.RUNS)) == (True, misses)


def test_the_script_counts_if_the_users_code_asks_for_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = f"return getattr(importlib.import_module('__main__'), {hidden('get')})()"
    for n in (1, 2):
        app = project.load(program(HELPERS, body))
        run_script(project, monkeypatch, f"get = lambda: {n}", has_file=True)
        assert app.f() == n


@pytest.mark.parametrize(
    ("found", "given"),
    [
        (
            "getattr(importlib.import_module(x['module']), x['class'])",
            {"module": "__main__", "class": "Net"},
        ),
        ("pydoc.locate(x)", "__main__.Net"),
    ],
)
def test_a_class_of_the_script_counts_that_an_argument_names(
    project: Project, monkeypatch: pytest.MonkeyPatch, found: str, given: object
) -> None:
    # The first run, a repeat, an edit of the class, and a new value of a global that it reads.
    for n, size, misses in ((1, 10, 1), (1, 10, 0), (2, 10, 1), (2, 20, 1)):
        app = project.load(program(HELPERS, f"return {found}().get()"))
        run_script(project, monkeypatch, NET.format(n), has_file=True).SIZE = size
        assert (app.f(given), len(app.RUNS)) == (size + n, misses)


def test_the_script_counts_if_a_plugin_calls_back_into_it(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    plugin = "import base\ndef apply(x): return base.hook()"
    for n in (1, 2):
        app = load_app(project, "import_module", {"plugin.py": plugin})
        run_script(project, monkeypatch, f"import base\nbase.hook = lambda: {n}", has_file=True)
        assert app.f() == n


@pytest.mark.parametrize("advice", ["", "depends_on=[Net]"])
def test_a_class_that_a_library_finds_in_a_notebook_gets_a_warning_which_its_advice_ends(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log, advice: str
) -> None:
    run_script(project, monkeypatch, NET.format(1), has_file=False).SIZE = 0
    above = "import pydantic\nfrom __main__ import Net"
    app = project.load(program(above, f"return {FIND_NET}().get()", advice))
    assert (app.f(), app.f(), len(app.RUNS)) == (1, 1, 1 if advice else 2)
    assert len(caplog.messages) == caplog.text.count("finds __main__.Net ") == (not advice)


@pytest.mark.parametrize(
    ("name", "file"),
    [("extra", "extra.py"), ("shop.extra", "shop/extra.py"), ("extra", "extra/__init__.py")],
)
def test_a_plugin_counts_that_was_missing_when_the_function_last_ran(
    project: Project, name: str, file: str
) -> None:
    body = "try: return importlib.import_module(x).N\n except ImportError: return 0"
    # The first run, an unrelated new module, and the plugin itself.
    for added, n, misses in (({}, 0, 1), ({"other.py": ""}, 0, 0), ({file: "N = 1"}, 1, 1)):
        app = project.load(program(HELPERS, body), {"shop/__init__.py": "", **added})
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
    "an attribute": "import config\ndef apply(x): return config.N",
    "a copy": "from config import N\ndef apply(x): return N",
    "a star": "from config import *\ndef apply(x): return N",
    "a class": "from config import Options\ndef apply(x): return Options.n",
    "a nested class": "from config import Options\ndef apply(x): return Options.Inner.n",
    "an object in a class": "from config import Options\ndef apply(x): return Options.held.m",
    "a helper": "def apply(x):\n import config\n return config.get()",
    "another module": "from base import RATES\ndef apply(x): return RATES['b']",
    "a method": "import config\ndef apply(x): return config.PATTERN.search('012').start()",
    "a chain": "import base\ndef apply(x): return base.config.N",
    "a namesake": "import config\nclass Model:\n def __init__(self): self.N = config.N\n"
    "def apply(x): return Model().N",
    "a program": "import config\nif __name__ == '__main__':\n\n config.BEGAN\n"
    "def apply(x): return config.N",
    "a program with an else": "import config\nif __name__ == '__main__':\n config.BEGAN\n"
    "else:\n def apply(x): return config.N",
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
    base = "import config\nfrom config import RATES\nA = config.RATES['a']"
    files = {"plugin.py": READERS[reader], "config.py": CONFIG, "base.py": base}
    # The first value, the same value, a new value, and the first value again.
    for n, misses in ((1, 2), (1, 0), (2, 2), (1, 0)):
        app = load_app(project, loader, files)
        import_module("config").set_up(n)
        assert (app.f(1), app.f(2), app.f(1), len(app.RUNS)) == (n, n, n, misses)
        assert misses or "plugin" not in sys.modules
    assert caplog.messages == []


@pytest.mark.parametrize(
    "got",
    [
        f"import_module(x[:0] + {PLUGIN}).apply",
        "__import__(x).apply",
        "locate('plugin.apply')",
    ],
)
def test_a_variable_counts_in_a_plugin_that_the_program_has_loaded(
    project: Project, got: str
) -> None:
    above = "from importlib import import_module\nfrom pydoc import locate"
    argument = "plugin" if "__" in got else "other"
    for n, misses in ((1, 1), (2, 1), (1, 0)):
        app = project.load(program(above, f"return {got}()"), {"plugin.py": "apply = lambda: N"})
        vars(import_module("plugin"))["N"] = n
        assert (app.f(argument), len(app.RUNS)) == (n, misses)


def test_a_file_counts_only_in_the_functions_of_a_plugin_that_the_call_names(
    project: Project,
) -> None:
    plugin = "import subprocess\nlog = lambda: 'out.txt'\n"
    plugin += "def apply(x): return subprocess.check_output(['cat', 'in.txt'], text=True)"
    # The first run, a change of the file that only `log` names, and a change of the input.
    for read, written, misses in (("1", "", 1), ("1", "a", 0), ("22", "a", 1)):
        files = {"plugin.py": plugin, "in.txt": read, "out.txt": written}
        app = load_app(project, "import_module", files, "untracked=['program:cat']")
        with chdir(project.checkout):
            assert (app.f(), len(app.RUNS)) == (read, misses)


def test_a_module_is_no_plugin_just_because_a_string_names_it(project: Project) -> None:
    source = program(HELPERS, "return importlib.import_module('json').dumps('model')")
    for misses in (1, 0):
        app = project.load(source, {"model.py": "import time\nT = time.time()\ndef f(): return T"})
        import_module("model")
        assert (app.f(), len(app.RUNS)) == ('"model"', misses)


def test_what_a_plugin_has_read_for_an_earlier_call_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: Log
) -> None:
    plugin = "import functools, os\nget = functools.cache(lambda: int(os.environ['OFFSET']))\n"
    for n, misses in ((1, 2), (2, 2), (1, 0)):
        monkeypatch.setenv("OFFSET", str(n))
        app = load_app(project, "import_module", {"plugin.py": f"{plugin}apply = lambda x: get()"})
        assert (app.f(1), app.f(2), len(app.RUNS)) == (n, n, misses)
    assert caplog.messages == []


def test_an_old_value_in_a_plugins_memo_does_not_outlive_the_process(project: Project) -> None:
    files = {
        "plugin.py": "import base\ndef apply(x): return base.settings()",
        "base.py": "import functools\nN = 1\n@functools.cache\ndef settings(): return N",
    }
    for is_filled_before, expected in ((True, 1), (False, 2)):
        app = load_app(project, "import_module", files)
        base = vars(import_module("base"))
        if is_filled_before:
            base["settings"]()
        base["N"] = 2
        assert app.f() == expected


def test_a_loaded_plugin_with_a_composed_name_counts_beside_one_that_a_run_loads(
    project: Project,
) -> None:
    source = program(HELPERS, "return importlib.import_module(f'model_{x}').apply()")
    files = {"model_a.py": "def apply(): return N", "model_b.py": "def apply(): return 0"}
    for n in (1, 2):
        app = project.load(source, files)
        vars(import_module("model_a"))["N"] = n
        assert (app.f("b"), app.f("a")) == (0, n)


@pytest.mark.parametrize("made", ["lambda n=n: n", "lambda: n"])
def test_a_value_counts_that_a_plugins_helper_holds(project: Project, made: str) -> None:
    files = {
        "plugin.py": "import base\ndef apply(x): return base.get()",
        "base.py": f"def make(n): return {made}",
    }
    for n, misses in ((1, 1), (2, 1), (1, 0)):
        app = load_app(project, "import_module", files)
        base = vars(import_module("base"))
        base["get"] = base["make"](n)
        assert (app.f(), len(app.RUNS)) == (n, misses)


def test_a_method_with_a_memo_does_not_keep_a_plugin_from_hitting(project: Project) -> None:
    files = {
        "plugin.py": "import base\ndef apply(x): return base.Net().get()",
        "base.py": "class Net:\n def get(self, memo={}): return memo.setdefault(0, 1)",
    }
    for misses in (1, 0):
        app = load_app(project, "import_module", files)
        import_module("base")
        assert (app.f(), len(app.RUNS)) == (1, misses)


def test_a_request_for_a_module_leaves_the_callers_variables_alone(project: Project) -> None:
    body = (
        "given = locals()\n del given['x']\n importlib.import_module('base')\n return list(given)"
    )
    assert project.load(program("import base, importlib", body), FILES).f() == []


@pytest.mark.usefixtures("lenient")
def test_a_variable_without_a_hash_in_a_plugin_keeps_the_result_from_being_stored(
    project: Project, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The tests share a client, which may just have logged an error for another `app.f`.
    monkeypatch.setattr("tiercluster.calls.failures.QUIET_S", 0)
    files = {
        "plugin.py": "import base\ndef apply(x): return next(base.NUMBERS)",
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
    files = {"base.py": "import time\nN = time.time()"}
    for numbers in ((1,), (0, 1)):
        app = load_app(project, "import_module", files)
        assert all(map(app.f, numbers))
        assert len(app.RUNS) == 1


def test_a_caller_depends_on_the_variables_behind_a_hit(project: Project) -> None:
    inner = "inner = cache.cached(lambda: importlib.import_module('plugin').apply(0))"
    source = program(HELPERS + inner, "return inner()")
    for n, name in ((1, "inner"), (1, "f"), (2, "f")):
        app = project.load(source, FILES)
        vars(import_module("base"))["N"] = n
        assert getattr(app, name)() == 10 + n


def test_a_variable_that_a_plugin_changes_gets_a_warning_which_its_advice_ends(
    project: Project, caplog: Log
) -> None:
    advice = "untracked=['config.SEEN']"
    plugin = "import config\ndef apply(x): return config.SEEN.append(x) or len(config.SEEN)"
    for options, misses, warnings in (("", 1, 1), (advice, None, 0), (advice, 0, 0)):
        caplog.clear()
        app = load_app(
            project, "import_module", {"plugin.py": plugin, "config.py": CONFIG}, options
        )
        import_module("config")
        app.f()
        assert misses in (None, len(app.RUNS))
        assert len(caplog.messages) == caplog.text.count("the global config.SEEN") == warnings


def test_without_a_watch_there_is_a_warning_instead(project: Project, caplog: Log) -> None:
    load_app(project, "import_module", {}, "watch=False").f()
    assert "runs without the cache: the module app uses importlib.import_module" in caplog.text
