"""A language, a model or another choice that the program makes in a library is an input."""

from __future__ import annotations

import csv
from pathlib import Path
from typing import Any

import duckdb
import flask
import pytest

from tests.harness.process import python_output
from tests.harness.projects import Project, fill

PROGRAM = """
    $imports
    from caches import RUNS, cache

    @cache.cached
    def f(x=0):
        RUNS.append(x)
        $body
"""
DJANGO = """
    import datetime, sys
    import django, tiercluster
    from django.conf import settings
    from django.utils import timezone, translation

    settings.configure(LANGUAGE_CODE=sys.argv[1])
    django.setup()

    @tiercluster.local("cache").cached(persist=True)
    def opening():
        hour = timezone.localtime(datetime.datetime(2020, 1, 6, 12, tzinfo=datetime.UTC)).hour
        return f"{translation.gettext('Monday')}-{hour}"

    print(opening())
    with translation.override("de"):
        print(opening())
    with timezone.override("Asia/Tokyo"):
        print(opening())
    print(opening.explain().reason)
"""


def load(project: Project, imports: str, body: str) -> Any:
    return project.load(PROGRAM, imports=imports, body=body)


def test_each_language_and_time_zone_of_django_has_its_own_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(fill(DJANGO))
    assert python_output("shop.py", "en-us").split() == ["Monday-6", "Montag-6", "Monday-21", "hit"]
    assert python_output("shop.py", "fr").split() == ["lundi-6", "Montag-6", "lundi-21", "hit"]


DJANGO_PAGES = """
    import sys
    import django, tiercluster
    from django.conf import settings
    from django.core import signing
    from django.template.loader import render_to_string
    from django.templatetags.static import static

    theme = sys.argv[1]
    backend = "django.template.backends.django.DjangoTemplates"
    settings.configure(
        STATIC_URL=f"/{theme}/", SECRET_KEY=theme, TEMPLATES=[{"BACKEND": backend, "DIRS": [theme]}]
    )
    django.setup()
    cached = tiercluster.local("cache").cached(persist=True)

    @cached
    def page():
        return render_to_string("page.html") + ""

    @cached
    def style():
        return static("a.css")

    @cached
    def ticket():
        return signing.Signer().sign("a")

    hits = sum(bool(function.explain()) for function in (page, style, ticket))
    print(hits, page(), style(), ticket() == signing.Signer().sign("a"))
"""


@pytest.mark.slow
def test_the_settings_with_which_django_renders_and_signs_are_inputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(fill(DJANGO_PAGES))
    for theme in ("light", "dark"):
        Path(theme).mkdir()
        Path(theme, "page.html").write_text(theme)

    for theme, hits in (("light", 0), ("dark", 0), ("dark", 3)):
        assert python_output("shop.py", theme).strip() == f"{hits} {theme} /{theme}/a.css True"


@pytest.mark.parametrize("variable", ["g.user", "request.args.user", "session.user"])
def test_a_template_does_not_show_one_visitor_the_page_of_another(
    project: Project, variable: str
) -> None:
    app = load(
        project, "import flask", f"return flask.render_template_string('{{{{ {variable} }}}}')"
    )
    site = flask.Flask("shop")
    site.secret_key = "key"
    for user in ("ann", "bob"):
        with site.test_request_context(f"/?user={user}"):
            flask.g.user = flask.session["user"] = user
            assert app.f() == user


def test_a_template_that_reads_only_its_arguments_is_cached(project: Project) -> None:
    app = load(project, "import flask", "return flask.render_template_string('{{ g }}', g=x)")
    with flask.Flask("shop").test_request_context():
        assert app.f(3) == "3"
        assert app.f.explain(3)


def test_a_registered_csv_dialect_is_an_input(project: Project) -> None:
    app = load(project, "from csv import reader", "return next(reader(['a;b|c'], x))")
    usual_key = app.f.key_for("excel")
    try:
        for delimiter, row in ((";", ["a", "b|c"]), ("|", ["a;b", "c"])):
            csv.register_dialect("shop", delimiter=delimiter)
            assert app.f("shop") == row
    finally:
        csv.unregister_dialect("shop")
    assert app.f.key_for("excel") == usual_key


STANDARD_CHOICES = """
    import calendar, email.charset, gettext, logging, mimetypes, sqlite3, sys, urllib.parse
    import xml.etree.ElementTree as ET
    from calendar import monthcalendar
    from contextlib import closing
    from email.mime.text import MIMEText
    from urllib.parse import urljoin
    import tiercluster

    cached = tiercluster.local("cache").cached(persist=True)

    def query(sql, *values):
        with closing(sqlite3.connect(":memory:", detect_types=sqlite3.PARSE_COLNAMES)) as database:
            return database.execute(sql, values).fetchall()

    @cached
    def week(): return monthcalendar(2020, 1)[0]
    @cached
    def domain(): return gettext.textdomain()
    @cached
    def mime_type(): return mimetypes.guess_type("a.shop")
    @cached
    def element(): return ET.tostring(ET.Element("{urn:shop}a"))
    @cached
    def level(): return logging.getLevelName(25)
    @cached
    def link(): return urljoin("s3://shop/a/b", "c")
    @cached
    def letter(): return MIMEText("tea", _charset="utf-8").get_payload()
    @cached
    def adapted(): return query("select ?", True)
    @cached
    def converted(): return query('select 1 as "a [cents]"')

    def run():
        hits = 0
        for f in week, domain, mime_type, element, level, link, letter, adapted, converted:
            hits += bool(f.explain())
            assert f() == f.__wrapped__(), f.__name__
        print(hits)

    run()
    for number in map(int, sys.argv[1:]):
        calendar.setfirstweekday(number)
        gettext.textdomain(f"shop{number}")
        mimetypes.add_type(f"text/shop{number}", ".shop")
        ET.register_namespace(f"shop{number}", "urn:shop")
        logging.addLevelName(25, f"SHOP{number}")
        [urllib.parse.uses_relative, urllib.parse.uses_netloc][number - 1].append("s3")
        email.charset.add_charset("utf-8", None, [email.charset.QP, None][number - 1])
        sqlite3.register_adapter(bool, [str, float][number - 1])
        sqlite3.register_converter("cents", [bytes.decode, lambda raw: 100][number - 1])
        run()
"""


def test_the_settings_of_the_standard_library_are_inputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(fill(STANDARD_CHOICES))
    assert python_output("shop.py", "1").split() == ["0", "0"]
    assert python_output("shop.py", "1", "2").split() == ["9", "9", "0"]


LIBRARY_ENTRIES = """
    import mimetypes, sqlite3, xml.etree.ElementTree as ET
    import tiercluster

    @tiercluster.local("cache").cached
    def f():
        return mimetypes.guess_type("a.txt"), ET.tostring(ET.Element("a")), sqlite3.Binary

    key = f.key_for()

    # A library makes such calls in its own source, which is not searched.
    getattr(mimetypes, "_".join(["add", "type"]))("text/shop", ".shop")
    getattr(ET, "_".join(["register", "namespace"]))("shop", "urn:shop")
    getattr(sqlite3, "_".join(["register", "adapter"]))(complex, str)
    print(f.key_for() == key)
"""


def test_what_only_libraries_register_in_the_standard_library_changes_no_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(fill(LIBRARY_ENTRIES))
    assert python_output("shop.py").strip() == "True"


def test_a_macro_of_duckdb_is_an_input(project: Project) -> None:
    app = load(project, "import duckdb", "return duckdb.sql('SELECT gross(1)').fetchall()")
    try:
        for rate in (2, 3, 2):
            duckdb.execute(f"CREATE OR REPLACE MACRO gross(net) AS net * {rate}")
            assert app.f() == [(rate,)]
    finally:
        duckdb.execute("DROP MACRO gross")
    assert len(app.RUNS) == 2


@pytest.mark.slow
def test_real_dspy_models_are_inputs(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")
    dspy = pytest.importorskip("dspy")
    app = load(project, "import dspy", "return dspy.Predict('q -> answer')(q='Who').answer")
    for name in ("small", "large", "small"):
        with dspy.context(lm=dspy.utils.DummyLM({"Who": {"answer": name}})):
            assert app.f() == name
    assert len(app.RUNS) == 2


@pytest.mark.slow
def test_real_dspy_models_have_their_api_keys_outside_the_key(project: Project) -> None:
    dspy = pytest.importorskip("dspy")
    app = load(project, "import dspy", "return dspy.Predict('q -> answer').demos")
    keys = set()
    for api_key in ("sk-first-0123456789abcdef", "sk-other-0123456789abcdef"):
        with dspy.context(lm=dspy.LM("openai/small", api_key=api_key)):
            app.f()
            keys.add(app.f.key_for())
    assert (len(keys), len(app.RUNS)) == (1, 2)


@pytest.mark.slow
def test_real_llama_index_models_are_inputs(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    core = pytest.importorskip("llama_index.core")
    body = """
        index = VectorStoreIndex.from_documents([Document(text="tea")])
        return len(index.vector_store.data.embedding_dict.popitem()[1])
    """
    app = load(project, "from llama_index.core import Document, VectorStoreIndex", body)
    for width in (8, 16, 8):
        monkeypatch.setattr(core.Settings, "_embed_model", core.MockEmbedding(embed_dim=width))
        assert app.f() == width
    assert len(app.RUNS) == 2  # The defaults that the first run has filled in change nothing.


@pytest.mark.slow
@pytest.mark.parametrize("declaration", ["_weights: list = PrivateAttr()", "pass"])
def test_real_llama_index_subclasses_have_their_private_lists_as_inputs(
    project: Project, monkeypatch: pytest.MonkeyPatch, declaration: str
) -> None:
    core = pytest.importorskip("llama_index.core")
    imports = f"""
        from llama_index.core import MockEmbedding, VectorStoreIndex
        from llama_index.core.schema import TextNode
        from pydantic import PrivateAttr

        class Own(MockEmbedding):
            {declaration}

            def __init__(self, weights):
                super().__init__(embed_dim=1)
                self._weights = weights

            def _get_vector(self):
                return self._weights
    """
    body = """
        index = VectorStoreIndex([TextNode(text="tea", id_="a")])
        return index.vector_store.data.embedding_dict["a"]
    """
    app = load(project, imports, body)
    for weights in ([1.0], [2.0], [1.0]):
        monkeypatch.setattr(core.Settings, "_embed_model", app.Own(weights))
        assert app.f() == weights
    assert len(app.RUNS) == 2


@pytest.mark.slow
def test_real_dspy_subclasses_are_hashed_without_the_librarys_state(project: Project) -> None:
    dspy = pytest.importorskip("dspy")
    imports = """
        import dspy

        class Own(dspy.LM):
            def __init__(self, stops):
                super().__init__("openai/small")
                self._stops = stops
    """
    app = load(project, imports, "return dspy.Predict('q -> answer').demos")
    for stops in (["a"], ["b"], ["a"]):
        with dspy.context(lm=app.Own(stops)):
            app.f()
    assert len(app.RUNS) == 2


@pytest.mark.slow
def test_real_faker_draws_are_repeated_by_a_hit(project: Project) -> None:
    faker = pytest.importorskip("faker")
    app = load(project, "from faker import Faker", "return Faker().name()")
    for seed in (1, 2, 1):
        faker.Faker.seed(seed)
        expected = [faker.Faker().name(), faker.Faker().name()]
        faker.Faker.seed(seed)
        assert [app.f(), faker.Faker().name()] == expected
    assert len(app.RUNS) == 2


@pytest.mark.slow
def test_real_dask_settings_are_inputs_but_not_the_scheduler(project: Project) -> None:
    dask = pytest.importorskip("dask")
    app = load(project, "import dask.array", "return dask.array.ones(10**8).npartitions")
    usual = app.f()
    with dask.config.set(scheduler="sync"):
        assert app.f.explain()
    with dask.config.set({"array.chunk-size": "1MiB"}):
        assert app.f() > usual


@pytest.mark.slow
def test_real_plotly_defaults_are_inputs(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    express = pytest.importorskip("plotly.express")
    app = load(project, "import plotly.express as px", "return px.line(y=[1]).layout.width")
    assert app.f() is None
    monkeypatch.setattr(express.defaults, "width", 300)
    assert app.f() == 300
