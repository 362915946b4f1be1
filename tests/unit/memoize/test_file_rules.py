"""Named files count wherever they lie, absent or present, as a `str` or as a `Path`."""

from __future__ import annotations

import os
from pathlib import Path

import polars
import pytest

from tests.harness.projects import Project
from tiercluster.memoize.code import origins
from tiercluster.memoize.inputs import files, folders, name_index
from tiercluster.memoize.inputs.named_files import MAX_DIRECTORIES, MAX_LEVELS
from tiercluster.memoize.inputs.value_strings import strings_in
from tiercluster.memoize.reach import packages

from .data_files import defined, home, write

__all__ = ["home"]  # a fixture

Patch = pytest.MonkeyPatch

LIBRARY = """
import os, pathlib
def text(path): return pathlib.Path(path).read_text()
def resolved(path): return (path.resolve() / 'a.csv').read_text()
def has(path): return os.path.isfile(path)
def has_settings(): return os.path.isfile(os.path.abspath('.env'))
"""
WITH_LIBRARY = f"""
import types
lib = types.ModuleType('lib')
lib.__file__ = '/site-packages/lib.py'
exec(compile({LIBRARY!r}, lib.__file__, 'exec'), vars(lib))
"""


@pytest.mark.parametrize(
    "read",
    [
        "polars.read_csv('HOME/data/a1.csv')",
        "polars.read_parquet('HOME/data/parts')",
        "polars.read_csv(f'HOME/data/a{abs(n)}.csv')",
        "lib.text(f'HOME/data/a{abs(n)}.csv')",
    ],
)
def test_a_named_file_counts_in_a_directory_of_the_system(
    project: Project, monkeypatch: Patch, read: str
) -> None:
    monkeypatch.setattr(files, "SOFTWARE_FOLDERS", (f"{Path.home().as_posix()}/data/",))
    read = read.replace("HOME", Path.home().as_posix())
    app = defined(project, f"return str({read})", above=WITH_LIBRARY)
    assert (app.f(), app.RUNS) == (app.f(), [1])
    write(2)
    assert app.f() == app.f.__wrapped__()


@pytest.mark.slow_after_first
@pytest.mark.parametrize("within", ["", "site-packages"])
@pytest.mark.parametrize(
    "read",
    [
        "(resources.files('shop') / 'vsc.a'[::-1]).read_text()",
        "pkgutil.get_data(__name__, 'vsc.a'[::-1])",
        "polars.read_csv(resources.files('shop') / 'a.csv')",
        "polars.read_csv(resources.files(__package__) / 'a.csv')",
        "lib.text(resources.files(__name__) / 'vsc.a'[::-1])",
    ],
)
def test_the_data_of_the_users_package_counts(
    project: Project, monkeypatch: Patch, read: str, within: str
) -> None:
    shop = """
        import pkgutil, polars
        from importlib import resources
        from caches import cache

        $library

        @cache.cached(untracked=["exec", "shop.lib"])
        def f():
            return str($read)
    """
    monkeypatch.setattr(origins, "_adopted", set())
    package = {"shop/__init__.py": shop, "shop/a.csv": "a\n1"}
    app = project.load("from shop import f", package, within, library=WITH_LIBRARY, read=read)
    app.f()
    assert app.f.explain()
    (project.checkout / "shop/a.csv").write_text("a\n2")
    assert app.f() == app.f.__wrapped__()


@pytest.mark.parametrize(
    "read",
    [
        "polars.read_csv(f'data/a{n}.csv')",
        "polars.read_parquet(os.path.join('data', 'parts'))",
        "polars.read_csv(os.path.join(os.path.dirname(__file__), 'a.csv'))",
    ],
)
def test_a_large_package_names_files_like_a_small_one(
    project: Project, monkeypatch: Patch, read: str
) -> None:
    program = """
        import big
        from caches import cache

        f = cache.cached(lambda: big.rows(1).item())
    """
    big = """
        import os, polars
        def rows(n): return $read
        # $padding
    """
    monkeypatch.setattr(packages, "MAX_WORK", 0)
    package = {"big/__init__.py": big, "big/a.csv": "a\n1"}
    app = project.load(program, package, read=read, padding="x" * packages.MIN_LARGE_BYTES)
    assert (app.f(), bool(app.f.explain())) == (1, True)
    write(2)
    (project.checkout / "big/a.csv").write_text("a\n2")
    assert app.f() == 2


@pytest.mark.parametrize(
    ("read", "name"),
    [
        ("lib.has_settings()", ".env"),
        ("lib.has('../outside.json')", "../outside.json"),
        ("polars.read_csv('new.csv').item()", "new.csv"),
        ("polars.read_csv(n).item()", "given.csv"),
        ("polars.read_csv(f'data/a{len(n)}.csv').item()", "data/a9.csv"),
        ("polars.read_csv('data/new*.csv').item()", "data/new1.csv"),
    ],
)
def test_a_file_that_a_library_or_native_code_has_not_found_counts(
    project: Project, read: str, name: str
) -> None:
    body = f"""
        try:
            return {read}
        except:
            return 0
    """
    app = defined(project, body, above=WITH_LIBRARY)
    assert not app.f("given.csv")
    assert app.f.explain("given.csv")
    Path(name).write_text("a\n1")
    assert app.f("given.csv")


def test_the_output_of_a_later_step_is_no_absent_input(project: Project) -> None:
    body = """
        try:
            return polars.read_csv(n["rows"]).item()
        except OSError:
            pass
    """
    app = defined(project, body)
    settings = {"rows": "data/a1.csv", "report": "report.csv"}
    app.f(settings)
    Path("report.csv").touch()
    assert app.f.explain(settings)


@pytest.mark.parametrize(
    "body",
    [
        "return (DATA / 'full').is_dir()",
        "return list((DATA / 'full').glob('*'))",
        pytest.param(
            """
            try:
                return polars.read_parquet(DATA / "full").item()
            except OSError:
                pass
            """,
            id="a native reader",
        ),
        "return json.dump and n.exists()",
    ],
)
def test_an_absent_directory_counts_as_a_path_too(project: Project, body: str) -> None:
    app = defined(project, body)
    given = Path("data/full") if "n." in body else 1
    assert not app.f(given)
    assert app.f.explain(given)
    os.rename("data/parts", "data/full")
    assert app.f(given)


@pytest.mark.parametrize(
    "test", ["os.path.exists('_success!'[:-1].upper())", "Path('SSECCUS_'[::-1]).is_file()"]
)
@pytest.mark.parametrize("body", ["{}", "cache.cached(lambda: {})()"])
def test_a_file_that_is_only_tested_for_must_still_exist(
    project: Project, body: str, test: str
) -> None:
    app = defined(project, f"return {body.format(test)}")
    Path("_SUCCESS").touch()
    assert app.f()
    Path("_SUCCESS").write_text("again")
    assert app.f.explain()
    os.remove("_SUCCESS")
    assert not app.f()


# --- whatever the library or the suffix -----------------------------------------------------------

# This stands for native code, which needs a library, and can use a path only as text.
UNSEEN = """
    import ctypes

    def unseen(*names, **options):
        ctypes.c_char_p, list(map(str, names))
"""


def create(*names: str, text: str = "1") -> None:
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize(
    "body",
    [
        "unseen('models/best', device='cpu')",
        "unseen(f'models/{n}')",
        "unseen(f'models/{n.lower()}')",
        "unseen(Path('models') / n)",
        "unseen('models/*/*.xyz')",
        "unseen(glob.glob('models/best/*.xyz'))",
        "unseen(list(Path('sledom'[::-1]).iterdir()))",
        "at = Path('models/best'); (at / 'config.json').read_text(), unseen(at)",
        "at = Path('models/best'); (at / 'score.xyz').write_text('1'), unseen(at)",
        "unseen(Path('models/best') / f'{chr(119)}.xyz'), (DATA / f'{id(n)}.xyz').write_text('')",
        "unseen(Path('models') / f'{chr(0)}.xyz')",
        "lib.has('zyx.w/tseb/sledom'[::-1])",
    ],
)
def test_a_named_or_listed_file_counts_whoever_reads_it(project: Project, body: str) -> None:
    create("models/best/config.json", "models/best/w.xyz")
    app = defined(project, body, above=[UNSEEN, WITH_LIBRARY])
    app.f("best")
    assert app.f.explain("best")
    create("models/best/w.xyz", text="2")
    assert app.f.explain("best").changed == ("file models/best/w.xyz",)


@pytest.mark.parametrize("spelling", [str, Path])
@pytest.mark.parametrize("use", ["unseen(at, Path(at, name).read_text())", "unseen(at, name)"])
def test_the_others_of_a_kind_do_not_count_once_one_is_picked(
    project: Project, spelling: type, use: str
) -> None:
    create("many/1.xyz", "many/2.xyz", "many/index")
    function = f"pick = cache.cached(lambda at, name: {use})"
    pick = defined(project, "pass", above=[UNSEEN, function]).pick
    pick(spelling("many"), "1.xyz")
    create("many/2.xyz", "many/3.xyz", text="2")
    assert pick.explain(spelling("many"), "1.xyz")
    create("many/1.xyz", "many/index", text="2")
    assert pick.explain(spelling("many"), "1.xyz").changed == ("file many/1.xyz", "file many/index")


@pytest.mark.parametrize("has_workers", [False, True])
def test_a_look_at_one_listed_file_is_no_pick_if_there_are_workers(
    project: Project, has_workers: bool
) -> None:
    create("many/1.xyz", "many/2.xyz")
    worker = "multiprocessing.Process()" if has_workers else "None"
    body = f"Path(max(glob.glob('many/*'))).read_text(), {worker}"
    app = defined(project, body, above="import multiprocessing")
    with Patch.context() as patch:
        patch.setattr("multiprocessing.process._children", set())  # those of other tests
        app.f(has_workers)
    create("many/1.xyz", text="2")
    assert bool(app.f.explain(has_workers)) is not has_workers


SETTINGS = """
import multiprocessing
import configparser, pandas, pyarrow
from argparse import Namespace
INI = configparser.ConfigParser()
INI.read_dict({'photos': {'at': 'masks'}})
class Model:
    def __init__(self, at): self.at = at
    def __call__(self): unseen(self.at)
"""


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("body", "given"),
    [
        ("unseen(n)", "'masks/*.xyz'"),
        ("unseen(n)", "{'files': 'masks/**/*.xyz'}"),
        ("unseen('masks/a_?.xyz')", "0"),
        ("os.system('echo masks/*.xyz;')", "0"),
        ("unseen('masks/a_' + str(n + 1) + '.xyz')", "0"),
        ("unseen(n + '_1.xyz')", "'masks/a'"),
        ("unseen(n.with_suffix('.xyz'))", "Path('masks/a_1.jpg')"),
        ("unseen(n.with_name('a_1.xyz'))", "Path('masks/a_1.jpg')"),
        ("unseen(n.replace('photos', 'masks').replace('.jpg', '_1.xyz'))", "'photos/a.jpg'"),
        ("unseen((Path('masks') / n).with_suffix('.xyz'))", "'a_1.jpg'"),
        ("unseen(os.path.join('masks', n[:3] + chr(46)))", "'a_1.jpg'"),
        ("unseen({'./masks': n, './photos': n})", "0"),
        ("unseen(n)", "pandas.DataFrame({'n': 1, 'at': ['masks/a_1.xyz'] * 99})"),
        ("unseen(n)", "pandas.Series({'n': 1, 'at': './masks'})"),
        ("unseen(n)", "polars.DataFrame({'at': [None, 'masks/a_1.xyz']})"),
        ("unseen(n)", "pyarrow.table({'at': ['masks/a_1.xyz']})"),
        ("unseen(n)", "numpy.array([['a', 'masks/a_1.xyz']])"),
        ("unseen(n)", "INI"),
        ("unseen(ALL)", "0; ALL = Model(['text'] * 1000 + ['masks/a_1.xyz'])"),
        ("unseen(f'mask{chr(115)}')", "0"),
        ("unseen('duckdb:///masks/a_1.xyz?mode=ro')", "0"),
        ("unseen(n, Path(n, 'b.xyz').read_text())", "'masks'"),
        ("unseen('masks'), Path(f'masks/sum_{n}.xyz').write_text('')", "7"),
        ("n()", "Model('masks')"),
        ("n()", "functools.partial(unseen, at='masks')"),
        ("unseen(n)", "[('photos/a.jpg', 0)] * 1000 + [('masks/a_1.xyz', 1)]"),
        ("unseen(n)", "Namespace(at='masks')"),
        ("unseen(n.mode, '{0.where}'.format(n))", "Namespace(mode='fast', where='masks')"),
        ("unseen(n.mode, **vars(n))", "Namespace(mode='fast', at='masks')"),
        ("Path(f'masks/{chr(98)}.xyz').read_text(), multiprocessing.Process()", "0"),
        ("Path(n, 'zyx.b'[::-1]).read_text(), multiprocessing.Process()", "'masks'"),
    ],
)
def test_a_name_counts_however_it_is_built_or_held(project: Project, body: str, given: str) -> None:
    create("photos/a.jpg", "masks/a_1.jpg", "masks/a_1.xyz", "masks/b.xyz")
    app = defined(
        project, body, "untracked=['program:echo']", [UNSEEN, SETTINGS, f"GIVEN = {given}"]
    )
    app.f(app.GIVEN)
    assert app.f.explain(app.GIVEN)
    create("masks/a_1.xyz", text="2")
    assert app.f.explain(app.GIVEN).changed == ("file masks/a_1.xyz",)


@pytest.mark.parametrize(
    ("body", "given"),
    [
        ("unseen(DATA / n)", "'a1.csv'"),
        ("unseen(f'{DATA}/{n}')", "'a1.csv'"),
        ("unseen(os.path.join(DATA, n))", "'parts'"),
        ("unseen(os.path.join(DATA, n, '0.parquet'))", "'parts'"),
        ("unseen(n.at + 'a1.csv')", "Namespace(at='data/')"),
        ("unseen(n.rows)", "Namespace(rows='data/a1.csv', out='data', to='data/later.json')"),
        ("unseen({'data': n}, 'data' in n)", "'data/a1.csv'"),
        ("unseen(n)", "['data/a1.csv', '**/*.json', '*/*', 'data/*/../*.json']"),
    ],
)
def test_the_output_of_a_later_step_beside_an_input_does_not_count(
    project: Project, body: str, given: str
) -> None:
    create("data/later.json")
    app = defined(project, body, above=[UNSEEN, SETTINGS, f"GIVEN = {given}"])
    app.f(app.GIVEN)
    create("data/later.json", text="2")
    assert app.f.explain(app.GIVEN)
    write(2)
    assert not app.f.explain(app.GIVEN)


def test_a_name_counts_however_deep_it_lies(project: Project) -> None:
    create("data/deep.json")
    app = defined(project, "unseen(n)", above=UNSEEN)
    given = ["data/a1.csv"] * 1000 + [[[[[[[["data/deep.json"]]]]]]]]
    app.f(given)
    create("data/deep.json", text="2")
    assert not app.f.explain(given)


def test_a_look_at_the_first_listed_file_is_no_pick(project: Project) -> None:
    create("many/a.xyz", "many/b.xyz")
    app = defined(project, "Path(min(glob.glob('many/*'))).read_text()")
    app.f()
    create("many/b.xyz", text="2")
    assert app.f.explain().changed == ("file many/b.xyz",)


def test_the_others_in_a_table_do_not_count_once_one_is_opened(project: Project) -> None:
    names = [f"many/{n % 3}/{n}.xyz" for n in range(70)]
    create(*names)
    app = defined(project, "Path(ALL.take(n)).read_text()", above=f"ALL = numpy.array({names})")
    app.f(0)
    create(*names, text="2")
    assert app.f.explain(0).changed == ("file many/0/0.xyz",)


def test_no_result_is_stored_if_a_table_names_too_many_files(
    project: Project, monkeypatch: Patch, caplog: pytest.LogCaptureFixture
) -> None:
    names = [f"many/{n}.xyz" for n in range(60)]
    create(*names)
    monkeypatch.setattr(files, "MAX_FILES", 50)
    app = defined(project, "unseen(n)", above=UNSEEN)
    app.f(polars.Series(names))
    assert "too many to check" in caplog.text


@pytest.mark.parametrize("is_argument", [False, True])
def test_a_table_is_searched_for_names_again_only_if_it_has_changed(
    project: Project, monkeypatch: Patch, is_argument: bool
) -> None:
    searched: list[object] = []
    search = name_index.possible_file_names_in
    monkeypatch.setattr(
        name_index,
        "possible_file_names_in",
        lambda value, select: searched.append(value) or search(value, select),
    )
    parameters = "n, table" if is_argument else "n, _"
    function = f"g = cache.cached(lambda {parameters}: unseen(table))"
    table = f"table = numpy.array([{str(is_argument)!r}] * 2000, object)"
    app = defined(project, "pass", above=[UNSEEN, table, function])
    given = app.table if is_argument else None
    app.g(1, given), app.g(2, given)
    assert sum(value is app.table for value in searched) == 1

    app.table[1500] = "data/a1.csv"
    app.g(1, given)
    write(2)
    assert app.g.explain(1, given).changed == ("file data/a1.csv",)


@pytest.mark.slow
def test_the_names_in_a_data_loader_are_found() -> None:
    data = pytest.importorskip("torch.utils.data")
    loader = data.DataLoader(data.Subset([Path("data/parts")], [0]))
    assert "parts" in [Path(text).name for text in strings_in(loader)]


def test_a_sweep_can_name_its_outputs_after_a_float(project: Project) -> None:
    body = "time.sleep(0.02), polars.DataFrame().write_csv(f'{DATA}/{n}' + '.csv')"
    app = defined(project, body)
    app.f(0.1), app.f(0.2)
    assert app.f.explain(0.1)


def test_a_folder_that_a_memo_has_loaded_counts_for_later_calls(
    project: Project, caplog: pytest.LogCaptureFixture
) -> None:
    memo = """
        @functools.cache
        def load(folder):
            return Path(folder, "a1.txt").read_text(), unseen(folder)
    """
    app = defined(project, "return load('data')", above=[UNSEEN, memo])
    app.f(1), app.f(2)
    create("data/a1.csv")
    assert (bool(app.f.explain(1)), bool(app.f.explain(2)), caplog.messages) == (False, False, [])


def test_calls_can_write_the_same_names_into_folders_of_their_own(project: Project) -> None:
    app = defined(project, "(at := DATA / f'run{n}').mkdir(), (at / 'score.json').write_text('1')")
    app.f(1), app.f(2)
    assert app.f.explain(1)


def test_tools_and_logs_in_a_named_folder_do_not_count(project: Project) -> None:
    names = [f"data/{name}" for name in (".git/a", "env/pyvenv.cfg", "c/CACHEDIR.TAG", "a.py")]
    create(*names)
    body = "with open('data/done.log', 'a') as log: print(unseen(DATA), file=log)"
    app = defined(project, body, above=UNSEEN)
    app.f(1), app.f(2)
    create(*names, "data/env/b.csv", text="2")
    assert app.f.explain(1)
    create("data/new/b.csv")
    assert app.f.explain(1).changed == ("files below data",)


@pytest.mark.parametrize("name", ["data/.zarray", "data/.meta/a.json"])
@pytest.mark.parametrize("body", ["unseen(DATA)", "list(DATA.rglob('*')), polars.__name__"])
def test_hidden_data_in_a_folder_counts_and_the_hidden_files_of_tools_do_not(
    project: Project, body: str, name: str
) -> None:
    create(name)
    app = defined(project, body, above=UNSEEN)
    app.f()
    create("data/.a1.csv.swp", "data/.gitkeep", "data/.cache/a.json", text="2")
    assert app.f.explain()
    create(name, text="other")
    assert app.f.explain().changed == (f"file {name}",)


def test_a_new_hidden_file_changes_a_listing(project: Project) -> None:
    app = defined(project, "return '.done' in os.listdir('data')")
    assert not app.f()
    create("data/.done")
    assert app.f()


def test_no_result_is_stored_if_a_file_leaves_a_folder_meanwhile(project: Project) -> None:
    app = defined(project, "unseen(n), meanwhile()", "untracked=['meanwhile']", above=UNSEEN)
    app.meanwhile = lambda: os.remove("data/a1.csv")
    app.f(Path("data"))
    assert "changed while the function was running" in app.f.explain(Path("data")).detail


def test_each_folder_of_a_batch_counts_only_for_its_item(project: Project) -> None:
    create("a/w.xyz", "b/w.xyz")
    app = defined(project, "pass", above="g = cache.batched(lambda ns: RUNS.extend(ns) or ns)")
    app.g(["a", "b"])
    create("b/w.xyz", text="2")
    app.g(["a", "b"])
    assert app.RUNS == ["a", "b", "b"]


@pytest.mark.parametrize(("reader", "changed"), [("polars", ("file data/a1.csv",)), ("json", ())])
def test_a_name_that_goes_from_a_file_to_a_native_reader_counts(
    project: Project, reader: str, changed: tuple[str, ...]
) -> None:
    create("query.sql", text="select * from 'data/*.csv'")
    function = defined(project, f"{reader}.__name__, Path('query.sql').read_text()").f
    function()
    create("data/a1.csv", text="other")
    assert function.explain().changed == changed


@pytest.mark.parametrize("argument", ["maps/all.vrt", Path("maps/all.vrt")])
def test_a_file_counts_that_is_named_inside_a_natively_read_file(
    project: Project, argument: object
) -> None:
    create("maps/all.vrt", text="<Source>west.vrt</Source>")
    create("maps/west.vrt", text="<Source>../tiles/1.tif</Source>")
    create("tiles/1.tif", "tiles/2.tif")
    function = defined(project, "polars.__name__, unseen(n)", above=UNSEEN).f
    function(argument)
    create("tiles/2.tif", text="other")
    assert function.explain(argument)
    create("tiles/1.tif", text="other")
    assert function.explain(argument).changed == ("file tiles/1.tif",)


def test_a_name_counts_at_the_end_of_a_long_file(project: Project) -> None:
    create("index.txt", text="nothing\n" * 20_000 + "data/a1.csv")
    body = """
        name = Path('index.txt').read_text().split()[-1]
        return duckdb.read_csv(name).fetchall()[0][0]
    """
    app = defined(project, body, above="import duckdb")
    assert (app.f(), app.f(), app.RUNS) == (1, 1, [1])
    create("data/a1.csv", text="a\n2")
    assert app.f() == 2


def test_a_name_is_sought_in_all_named_directories(project: Project) -> None:
    places = [f"d{n:03}" for n in range(MAX_DIRECTORIES)]
    create(*(f"{place}/.w.swp" for place in places))  # an editor's, so the folder does not cover it
    app = defined(project, "return '.w.swp'")
    app.f(places)
    create("d000/.w.swp", f"{places[-1]}/.w.swp", text="2")
    assert app.f.explain(places).changed == ("file d000/.w.swp", f"file {places[-1]}/.w.swp")


def test_only_so_many_entries_of_directories_are_remembered(monkeypatch: Patch) -> None:
    scanned: list[str] = []
    scan = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: scanned.append(Path(path).name) or scan(path))
    monkeypatch.setattr(folders, "MAX_REMEMBERED", 1)
    monkeypatch.setattr(folders, "is_settled", bool)
    monkeypatch.setattr(folders, "_has_reliable_timestamp", bool)
    create("a/1", "b/1")
    for name in "aaba":
        folders.Folder(name, lambda path: False)
    assert scanned == ["a", "b", "a"]


# --- a str and a Path -----------------------------------------------------------------------------

EITHER = pytest.mark.parametrize("spelling", [str, Path])
WRITES = pytest.mark.parametrize(
    "save",
    [
        "def save(to, text): Path(to).write_text(text)",
        "def save(to, text): time.sleep(0.02), polars.DataFrame({text: []}).write_csv(to)",
    ],
    ids=["in Python", "natively"],
)


@EITHER
@WRITES
@pytest.mark.parametrize("target", ["n", "OUT"])
def test_an_output_that_a_value_names_is_written_again(
    project: Project, spelling: type, save: str, target: str
) -> None:
    above = [save, f"OUT = {spelling.__name__}('out.csv')"]
    app = defined(project, f"save({target}, 'a')", above=above)
    given = spelling("out.csv") if target == "n" else 1
    out = Path("out.csv")
    for spoil in (out.exists, out.unlink, lambda: out.write_text("b")):
        spoil()
        app.f(given), app.f(given)
        assert out.read_text().strip() == "a"
    assert len(app.RUNS) == 3


@WRITES
def test_an_output_that_only_the_code_names_must_be_unchanged(project: Project, save: str) -> None:
    app = defined(project, "save('last.csv', str(n))", above=save)
    for n in (1, 1, 2, 1):
        app.f(n)
        assert Path("last.csv").read_text().strip() == str(n)
    os.remove("last.csv")
    app.f(1)
    assert app.RUNS == [1, 2, 1, 1]


@pytest.mark.slow_after_first
@EITHER
@WRITES
@pytest.mark.parametrize("folder", ["data", "new"])
def test_many_calls_can_write_into_one_directory(
    project: Project, caplog: pytest.LogCaptureFixture, spelling: type, save: str, folder: str
) -> None:
    program = """
        import os, time, polars
        from pathlib import Path
        from caches import RUNS, cache

        $save

        @cache.cached
        def f(out, n):
            RUNS.append(n)
            polars.scan_csv  # so that native code may read files
            os.makedirs(out, exist_ok=True)
            save(os.path.join(out, f"{n}.csv"), "a")
    """
    app = project.load(program, save=save)
    for n in (1, 2, 3, 1, 2, 3):
        app.f(spelling(folder), n)
    Path(folder, "2.csv").write_text("b")
    for n in (1, 2, 3):
        app.f(spelling(folder), n)
    assert (app.RUNS, caplog.messages) == ([1, 2, 3, 2], [])


@EITHER
def test_a_directory_whose_use_is_not_seen_counts_as_a_whole(
    project: Project, spelling: type
) -> None:
    Path("raw/a").mkdir(parents=True)
    app = defined(project, "unseen(n)", above=UNSEEN)
    for change in (Path("raw/a/b.xyz").touch, lambda: Path("raw/a/b.xyz").write_text("1")):
        app.f(spelling("raw/a"))
        assert app.f.explain(spelling("raw/a"))
        change()
        assert not app.f.explain(spelling("raw/a"))


@pytest.mark.parametrize("call", ["g(n)", "g(Path('atad'[::-1]))"])
def test_the_other_files_count_in_a_directory_that_is_written_to(
    project: Project, call: str
) -> None:
    inner = """
        @cache.cached
        def g(folder):
            unseen(folder)
            (folder / "summary.csv").write_text("1")
    """
    app = defined(project, call, above=[UNSEEN, inner])
    given = Path("data") if call == "g(n)" else 1
    app.f(given)
    assert app.f.explain(given)
    write(2)
    assert "file data/a1.csv" in app.f.explain(given).changed


def test_a_file_that_arrives_during_a_run_is_not_taken_for_its_output(project: Project) -> None:
    body = "unseen(n), (n / 'summary.json').write_text('1'), meanwhile()"
    app = defined(project, body, "untracked=['meanwhile']", above=UNSEEN)
    app.meanwhile = lambda: os.link("data/a1.csv", "data/arrived.csv")
    app.f(Path("data"))
    assert "changed while the function was running" in app.f.explain(Path("data")).detail


@pytest.mark.parametrize(
    ("body", "name"),
    [("numpy.save('vectors', 1)", "vectors.npy"), ("(DATA / chr(120)).write_text('1')", "data/x")],
)
def test_an_output_with_a_derived_name_is_written_again(
    project: Project, body: str, name: str
) -> None:
    app = defined(project, body)
    app.f()
    assert app.f.explain()
    os.remove(name)
    assert not app.f.explain()


def test_the_output_of_an_inner_hit_may_be_overwritten(project: Project) -> None:
    inner = """
        OUT = "last.txt"

        @cache.cached
        def g(n):
            Path(OUT).write_text(str(n))
    """
    app = defined(project, "g(0), g(1)", above=inner)
    app.g(0), app.f()
    assert app.f.explain()
    Path("last.txt").write_text("2")
    assert app.f.explain().changed == ("output file last.txt",)


def test_a_directory_that_is_only_made_is_no_input(project: Project) -> None:
    app = defined(project, "os.makedirs('data/parts', exist_ok=True)")
    app.f()
    write(2)
    assert app.f.explain()


def test_a_file_is_an_input_however_far_above_a_path(project: Project) -> None:
    for levels in MAX_LEVELS, MAX_LEVELS + 1:
        above = f"DEEP = Path('data{'/x' * levels}')"
        app = defined(project, "polars.read_csv(DEEP.parents[-2] / 'a1.csv')", above=above)
        app.f()
        assert app.f.explain()
        write(levels)
        assert not app.f.explain()


# --- colleagues -----------------------------------------------------------------------------------


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "read",
    [
        "sorted((ROOT.parent / 'sets').glob('*.csv'))",
        "str(ROOT.parent / 'unread')",
        "[file.read_text() for file in (ROOT.parent / 'only_ada').glob('*.csv')]",
        "[file.read_text() for file in (ROOT / 'link').resolve().glob('*.csv')]",
        "[file.resolve().read_text() for file in ROOT.glob('*.txt')]",
        "polars.read_csv(ROOT.parent / 'own' / 'a.csv').columns",
        "lib.resolved(ROOT / 'link')",
        "(ROOT / 'link').resolve().name",
    ],
)
def test_nobody_gets_the_paths_or_rows_of_a_colleague(
    project: Project, tmp_path: Path, read: str
) -> None:
    program = """
        import polars
        from pathlib import Path
        from caches import cache

        $library
        ROOT = Path(__file__).parent

        @cache.cached
        def f():
            return $read
    """
    for name in ("ada", "bob"):
        tables = {"../sets/a.csv": "1", f"../only_{name}/a.csv": "1"}
        app = project.load(program, tables, "shop", library=WITH_LIBRARY, read=read)
        (tmp_path / name).mkdir()
        (project.checkout.parent / "own").symlink_to(tmp_path / name)
        (tmp_path / name / "a.csv").write_text(name)
        (project.checkout / "link").symlink_to(tmp_path / name)
        (project.checkout / "a.txt").symlink_to(tmp_path / name / "a.csv")
        assert app.f() == app.f.__wrapped__()
        assert app.f.explain()


@pytest.mark.parametrize("folder", ["os.path.expanduser('~/.cache')", "n"])
def test_the_user_s_cache_directory_as_a_whole_is_not_an_input(
    project: Project, monkeypatch: Patch, tmp_path: Path, folder: str
) -> None:
    caches = tmp_path / "home" / ".cache"
    caches.mkdir(parents=True)
    (caches / "first.whl").write_text("1")
    monkeypatch.setenv("HOME", str(caches.parent))
    argument = caches if folder == "n" else 0

    app = defined(project, f"os.path.exists({folder})")
    app.f(argument)
    (caches / "first.whl").write_text("22")
    (caches / "second.whl").write_text("2")
    assert app.f.explain(argument)
