"""Reads what a program has chosen in a library, such as a language, a model or a MIME type.

These are readers for the table in `global_settings`. Each takes a loaded module of its library, and
returns the choices that differ from the defaults, for the calling thread or task.
"""

from __future__ import annotations

import linecache
import os
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from importlib.util import module_from_spec
from types import FunctionType
from typing import Any, NamedTuple

from tiercluster.memoize.code.origins import innermost, is_user_code
from tiercluster.memoize.hashing.secrets import is_secret
from tiercluster.memoize.inputs.generators import is_in_user_source

Settings = Mapping[str, Any]  # by the name that ``untracked`` takes

_DJANGO_FORMATS = ("USE_I18N", "USE_TZ", "USE_THOUSAND_SEPARATOR")
_DJANGO_PAGES = (
    *("TEMPLATES", "ROOT_URLCONF", "STATIC_URL", "MEDIA_URL", "STORAGES", "FORM_RENDERER"),
    *(
        "DATE_FORMAT",
        "DATETIME_FORMAT",
        "TIME_FORMAT",
        "SHORT_DATE_FORMAT",
        "SHORT_DATETIME_FORMAT",
    ),
    *("DECIMAL_SEPARATOR", "THOUSAND_SEPARATOR", "NUMBER_GROUPING", "FORMAT_MODULE_PATH"),
)
_MODEL_MODULES = ("dspy.", "llama_index.")
# These attributes of a model say how it is called and observed, or record its past calls.
_MODEL_BOOKKEEPING = frozenset(
    (
        *("history", "callbacks", "callback_manager", "rate_limiter", "cache", "num_retries"),
        *("max_retries", "timeout", "num_workers", "embed_batch_size", "show_progress_bar"),
    )
)
# The classes that LlamaIndex creates on first use if the program has chosen nothing.
_LLAMA_INDEX_DEFAULTS = {
    "llm": "OpenAI",
    "embed_model": "OpenAIEmbedding",
    "node_parser": "SentenceSplitter",
}
# These sections of Dask's configuration say where and how fast it computes.
_DASK_OPERATIONS = frozenset(
    (
        *("scheduler", "distributed", "pool", "num_workers", "multiprocessing", "admin", "logging"),
        *("temporary-directory", "temporary_directory", "annotations", "visualization"),
        *("jobqueue", "kubernetes", "gateway", "coiled", "labextension", "cloudprovider"),
    )
)
_CSV_FIELDS = (
    *("delimiter", "doublequote", "escapechar", "lineterminator", "quotechar", "quoting"),
    *("skipinitialspace", "strict"),
)
_XML_PREFIXES = {
    "http://www.w3.org/XML/1998/namespace": "xml",
    "http://www.w3.org/1999/xhtml": "html",
    "http://www.w3.org/1999/02/22-rdf-syntax-ns#": "rdf",
    "http://schemas.xmlsoap.org/wsdl/": "wsdl",
    "http://www.w3.org/2001/XMLSchema": "xs",
    "http://www.w3.org/2001/XMLSchema-instance": "xsi",
    "http://purl.org/dc/elements/1.1/": "dc",
}
_LOG_LEVELS = {50: "CRITICAL", 40: "ERROR", 30: "WARNING", 20: "INFO", 10: "DEBUG", 0: "NOTSET"}
_MIME_TABLES = ("types_map", "common_types", "suffix_map", "encodings_map")
_SCHEME_LISTS = ("uses_relative", "uses_netloc", "uses_params")
_CHARSET_TABLES = ("CHARSETS", "ALIASES", "CODEC_MAP")
_MACRO_WORDS = ("MACRO ", "macro ", "FUNCTION ", "create function", '.sql"', ".sql'")
_MACROS_QUERY = """
    SELECT schema_name, function_name, parameters, macro_definition FROM duckdb_functions()
    WHERE NOT internal AND macro_definition IS NOT NULL ORDER BY ALL
"""


class Secret(NamedTuple):
    """A setting that is a credential. It stays out of the key, as a client's credentials do."""

    value: str


# --- Django ---------------------------------------------------------------------------------------


def read_django(conf: Any) -> Settings:
    """Return the active language and time zone, and the settings that switch them on and off."""
    if not _has_django_settings(conf):
        return {}
    settings = conf.settings
    defaults = conf.global_settings
    language = settings.LANGUAGE_CODE
    zone = settings.TIME_ZONE

    # Nothing can have been activated in a module that is not loaded.
    translation: Any = sys.modules.get("django.utils.translation.trans_real")
    if hasattr(translation, "get_language"):
        language = translation.get_language()
    timezone: Any = sys.modules.get("django.utils.timezone")
    if hasattr(timezone, "get_current_timezone_name") and zone is not None:
        zone = timezone.get_current_timezone_name()

    values = {"LANGUAGE_CODE": language, "TIME_ZONE": zone}
    values |= {name: getattr(settings, name) for name in _DJANGO_FORMATS}
    return {
        f"django.{name}": value
        for name, value in values.items()
        if value != getattr(defaults, name)
    }


def read_django_pages(conf: Any) -> Settings:
    """Return the settings with which Django renders templates and builds URLs."""
    if not _has_django_settings(conf):
        return {}

    # As text, a folder does not stand for all its files. Colleagues have the checkout elsewhere.
    checkout = str(getattr(conf.settings, "BASE_DIR", ""))
    changed = {}
    for name in _DJANGO_PAGES:
        value = getattr(conf.settings, name, None)
        if value != getattr(conf.global_settings, name, None):
            changed[f"django.{name}"] = repr(value).replace(checkout, "")

    urls: Any = sys.modules.get("django.urls.base")
    if hasattr(urls, "get_script_prefix"):
        if urls.get_script_prefix() != "/":
            changed["django.script_prefix"] = repr(urls.get_script_prefix())
        if urls.get_urlconf() not in (None, getattr(conf.settings, "ROOT_URLCONF", None)):
            changed["django.urlconf"] = repr(urls.get_urlconf())
    return changed


def read_django_secret(conf: Any) -> Settings:
    """Return the key with which Django signs values."""
    with suppress(Exception):  # If there is none, the function will get that error too.
        return {"django.SECRET_KEY": Secret(str(conf.settings.SECRET_KEY))}
    return {}


def _has_django_settings(conf: Any) -> bool:
    """Load Django's settings if the program has named them, and return whether there are any."""
    if conf.settings.configured or os.environ.get(conf.ENVIRONMENT_VARIABLE):
        with suppress(Exception):  # from the user's settings; the function will get it too
            return hasattr(conf.settings, "LANGUAGE_CODE")
    return False


# --- language models ------------------------------------------------------------------------------


def read_dspy(module: Any) -> Settings:
    """Return the model, the adapter and the retriever of `dspy.configure` or `dspy.context`."""
    changed: dict[str, Any] = {}
    for name in ("lm", "adapter", "rm"):
        choice = module.settings.get(name)
        if choice is not None:
            changed[f"dspy.{name}"] = _describe(choice, f"dspy.{name}", secrets=changed)
    return changed


def read_llama_index(core: Any) -> Settings:
    """Return the models, the splitter and the tokenizer in LlamaIndex's ``Settings``."""
    chosen = {name.lstrip("_"): value for name, value in vars(core.Settings).items()}
    changed: dict[str, Any] = {}
    for name, choice in chosen.items():
        if name in _MODEL_BOOKKEEPING or choice is None:
            continue
        description = _describe(choice, f"llama_index.{name}", secrets=changed)
        if description not in _describe_llama_index_defaults(name, chosen):
            changed[f"llama_index.{name}"] = description

    # A tokenizer is mostly the method ``encode`` of a large object that has a name.
    tokenizer = core.global_tokenizer
    owner = getattr(getattr(tokenizer, "func", tokenizer), "__self__", None)
    tokenizer = getattr(owner, "name_or_path", None) or getattr(owner, "name", None) or tokenizer
    if tokenizer not in (None, "cl100k_base"):
        changed["llama_index.tokenizer"] = tokenizer
    return changed


def _describe_llama_index_defaults(name: str, chosen: Mapping[str, Any]) -> Iterator[Any]:
    """Describe what LlamaIndex may itself have put into a setting, when that was first read."""
    cls: Any = type(chosen[name])
    if name == "transformations":
        yield _describe([chosen["node_parser"]], name, secrets={})
    elif cls.__name__ == _LLAMA_INDEX_DEFAULTS.get(name):
        yield _describe_new(cls)
    elif name.endswith("prompt_helper"):
        yield _describe_new(cls)
        if chosen["llm"] is not None:
            yield _describe(cls.from_llm_metadata(chosen["llm"].metadata), name, secrets={})


@lru_cache(16)
def _describe_new(cls: type) -> Any:
    with suppress(Exception):  # The library cannot have created its default either.
        return _describe(cls(), cls.__name__, secrets={})
    return None


def _describe(value: Any, name: str, secrets: dict[str, Any], outer: Collection[int] = ()) -> Any:
    """Reduce a model to its class and its options, and move its credentials to ``secrets``.

    The private attributes of a library's model hold its connections and weights, and are left out.
    """
    cls: type = type(value)
    if cls is str and is_secret(name.rpartition(".")[2], value):
        secrets[name] = Secret(value)
        return None
    if id(value) in outer:
        return None
    outer = (*outer, id(value))

    if cls in (list, tuple):
        return [_describe(item, name, secrets, outer) for item in value]
    if cls is dict:
        return {
            key: _describe(item, f"{name}.{key}", secrets, outer) for key, item in value.items()
        }
    is_model = any(str(base.__module__).startswith(_MODEL_MODULES) for base in cls.__mro__)
    if not is_model or issubclass(cls, Enum):
        return value

    attributes = getattr(value, "__dict__", {}) | (getattr(value, "__pydantic_private__", {}) or {})
    options = {
        option: item
        for option, item in attributes.items()
        if option not in _MODEL_BOOKKEEPING and not _is_internal(option, item, cls)
    }
    return [cls.__module__, cls.__qualname__, _describe(options, name, secrets, outer)]


def _is_internal(name: str, value: Any, owner: type) -> bool:
    """Return whether an attribute of a model is private, and the library's own."""
    if not name.startswith("_") or name == "_engine_spec":  # see `dspy.LM`
        return False
    if not is_user_code(owner):
        return True
    return type(value) not in (str, int, float) and name not in _find_users_attributes(owner)


@lru_cache(16)
def _find_users_attributes(cls: type) -> set[str]:
    """Return the names that the user's part of a model declares or uses, but no library does."""
    users_names = set[str]()
    library_names = set[str]()
    for base in cls.__mro__:
        members = vars(base)
        is_users = is_user_code(base)
        names = users_names if is_users else library_names
        names.update(members.get("__private_attributes__", ()))  # of pydantic

        methods = members.values() if is_users else [members.get("__init__")]
        for method in map(innermost, methods):
            if type(method) is FunctionType:
                names.update(method.__code__.co_names)
    return users_names - library_names


# --- tables and plots -----------------------------------------------------------------------------


def read_dask(config: Any) -> Settings:
    defaults = _dask_defaults(config, len(config.defaults))
    return {
        f"dask.{name}": value
        for section, values in config.config.items()
        if section not in _DASK_OPERATIONS
        for name, value in _find_differences(section, values, defaults.get(section))
    }


@lru_cache(1)
def _dask_defaults(config: Any, count: int) -> Any:
    """Merge the defaults. Dask's extensions add theirs on import, which changes the ``count``."""
    return config.merge(*config.defaults)


def _find_differences(name: str, value: Any, default: Any) -> Iterator[tuple[str, Any]]:
    if value == default:
        return
    if not isinstance(value, dict):
        yield name, value
        return
    for key, item in value.items():
        default_item = default.get(key) if isinstance(default, dict) else None
        yield from _find_differences(f"{name}.{key}", item, default_item)


def read_plotly_defaults(express: Any) -> Settings:
    initial = type(express.defaults)()
    values = {name: getattr(express.defaults, name) for name in initial.__slots__}
    return {
        f"plotly.defaults.{name}": value
        for name, value in values.items()
        if value != getattr(initial, name)
    }


def read_duckdb_macros(duckdb: Any) -> Settings:
    """Return the macros of the connection that `duckdb.sql` uses."""
    # The query takes over 20 ms, so only a program that can have a macro pays for it.
    if not _is_mentioned(_MACRO_WORDS):
        return {}
    try:
        with duckdb.default_connection().cursor() as cursor:  # which leaves a pending result alone
            macros = cursor.execute(_MACROS_QUERY).fetchall()
    except duckdb.Error:
        return {}
    return {"duckdb.macros": macros} if macros else {}


def _is_mentioned(words: tuple[str, ...]) -> bool:
    """Return whether one of these words occurs in the source of the user's loaded code."""
    return _search_source(words, loaded_code=(len(sys.modules), len(linecache.cache)))


@lru_cache(16)
def _search_source(words: tuple[str, ...], loaded_code: object) -> bool:
    return any(is_in_user_source(word, loaded_code) for word in words)


# --- the standard library -------------------------------------------------------------------------


def read_csv_dialects(csv: Any) -> Settings:
    built_in = {"excel": csv.excel, "excel-tab": csv.excel_tab, "unix": csv.unix_dialect}
    changed = {}
    for name in csv.list_dialects():
        fields = _fields_of_dialect(csv.get_dialect(name))
        if name not in built_in or fields != _fields_of_dialect(built_in[name]):
            changed[f"csv.dialect.{name}"] = fields
    return changed


def _fields_of_dialect(dialect: Any) -> list[Any]:
    return [getattr(dialect, field, False) for field in _CSV_FIELDS]


def read_first_weekday(calendar: Any) -> Settings:
    weekday = int(calendar.firstweekday())
    return {"calendar.firstweekday": weekday} if weekday else {}


def read_text_domain(gettext: Any) -> Settings:
    domain = gettext.textdomain()
    choice = (domain, vars(gettext)["_localedirs"].get(domain))
    return {} if choice == ("messages", None) else {"gettext.textdomain": repr(choice)}


def read_mime_types(mimetypes: Any) -> Settings:
    changes = _find_changed_tables(mimetypes, _MIME_TABLES)
    return _if_chosen("mimetypes", changes, words=("add_type", "mimetypes.init", *_MIME_TABLES))


def read_url_schemes(parse: Any) -> Settings:
    changes = _find_changed_tables(parse, _SCHEME_LISTS)
    return _if_chosen("urllib.schemes", changes, words=_SCHEME_LISTS)


def read_email_charsets(charset: Any) -> Settings:
    changes = _find_changed_tables(charset, _CHARSET_TABLES)
    return _if_chosen("email.charsets", changes, words=("add_charset", "add_alias", "add_codec"))


def read_xml_prefixes(element_tree: Any) -> Settings:
    changes = _find_changed_entries(vars(element_tree)["_namespace_map"], _XML_PREFIXES)
    return _if_chosen("xml.namespaces", changes, words=("register_namespace", "_namespace_map"))


def read_log_levels(logging: Any) -> Settings:
    changes = _find_changed_entries(vars(logging)["_levelToName"], _LOG_LEVELS)
    return _if_chosen("logging.levels", changes, words=("addLevelName",))


def read_sqlite_conversions(sqlite3: Any) -> Settings:
    adapters = {repr(cls): adapter for (cls, _), adapter in dict(sqlite3.adapters).items()}
    changes = [
        (name, function)
        for name, function in sorted((adapters | sqlite3.converters).items())
        if not _is_made_by_library(function)
    ]
    words = ("register_adapter", "register_converter")
    return _if_chosen("sqlite3.conversions", changes, words=words)


def _is_made_by_library(function: Any) -> bool:
    """Return whether only a library can have registered a function, as pandas does in `to_sql`."""
    is_local = type(function) is FunctionType and "<locals>" in function.__qualname__
    return is_local and not is_user_code(function)


def _if_chosen(name: str, changes: list[Any], *, words: tuple[str, ...]) -> Settings:
    """Return the changes to a registry as a setting, if the program names a way to make them.

    Libraries also add entries, whenever they happen to be imported. That must not change the keys
    of a program that leaves the registry alone.
    """
    return {name: changes} if changes and _is_mentioned(words) else {}


def _find_changed_tables(module: Any, names: tuple[str, ...]) -> list[Any]:
    """Compare some dicts or lists in a module with their defaults."""
    defaults = _load_defaults(module, is_initialized=getattr(module, "inited", False))
    changes = []
    for name in names:
        table = getattr(module, name)
        if table != defaults[name]:
            is_dict = isinstance(table, dict)
            entries = _find_changed_entries(table, defaults[name]) if is_dict else list(table)
            changes.append((name, entries))
    return changes


def _find_changed_entries(table: Mapping[Any, Any], defaults: Mapping[Any, Any]) -> list[Any]:
    entries = dict.fromkeys(defaults) | dict(table)  # A removed entry is None.
    return sorted((str(key), value) for key, value in entries.items() if value != defaults.get(key))


@lru_cache(8)
def _load_defaults(module: Any, *, is_initialized: bool) -> Mapping[str, Any]:
    """Return the globals of a new copy of a module, whose import must have no side effects.

    The defaults differ between versions of Python, and those of `mimetypes` between machines.
    """
    copy = module_from_spec(module.__spec__)
    module.__spec__.loader.exec_module(copy)
    if is_initialized:
        copy.init()  # `mimetypes` reads the system's tables on first use
    return vars(copy)
