"""The table of global settings, in libraries and in Python, that can change a function's result.

A library keeps such a setting where the search through the user's code does not look, and no rule
can tell it from the library's other state. Only a value that differs from its default is reported,
so most programs get the same keys as if this table were empty.
"""

from __future__ import annotations

import decimal
import os
import sys
import time
from collections.abc import Callable, Collection
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import lru_cache, partial
from importlib import import_module
from operator import attrgetter, getitem
from typing import Any, Final, NamedTuple, NoReturn

from tiercluster.memoize.code.libraries import may_use
from tiercluster.memoize.hashing.models import torch_mode
from tiercluster.platforms import machines
from tiercluster.platforms.paths import os_path

from . import library_choices
from .library_choices import Settings

Reader = Callable[[Any], Settings]  # takes the module that has the settings

# Options for display matter only to code that turns values into text. "format" covers f-strings.
_TEXT_NAMES = frozenset(
    (
        *("str", "repr", "format", "render", "style", "array2string", "array_repr", "array_str"),
        *("to_string", "to_html", "to_latex", "to_markdown", "_repr_html_"),
        *("__str__", "__repr__", "__format__", "ascii", "format_map", "substitute"),
        *("safe_substitute", "pformat", "pprint", "redirect_stdout", "tabulate"),
    )
)
_LOCAL_TIME_NAMES = frozenset(
    (
        *("fromtimestamp", "timestamp", "astimezone", "now", "today", "localtime", "mktime"),
        *("ctime", "asctime", "tzname", "altzone", "time.timezone", "time.strftime", "formatdate"),
        *("tzlocal", "get_localzone", "dateparser", "duckdb"),
    )
)
_LOCALE_NAMES = frozenset(("locale", "strftime", "strptime", "calendar"))
_PLATFORM_NAMES = frozenset(("platform", "uname"))
_HOST_NAMES = frozenset(("gethostname", "getfqdn", "platform.node", "platform.uname", "uname"))
_CORE_NAMES = frozenset(("cpu_count", "process_cpu_count", "sched_getaffinity"))
# Many libraries can plot, but Matplotlib's settings matter only to code that has them do so.
_PLOT_NAMES = frozenset(
    (
        *("matplotlib", "seaborn", "plot", "plotting", "hist", "boxplot", "savefig"),
        *("get_figure", "figure", "figure_"),
    )
)
# Code that has one of the first names and none of the second draws into pyplot's current figure.
_CURRENT_FIGURE_NAMES = frozenset(("savefig", "gcf", "gca"))
_NEW_FIGURE_NAMES = frozenset(("figure", "Figure", "subplots", "subplot_mosaic"))
_DIALECT_NAMES = frozenset(("csv", "read_csv", "read_table"))
# These functions of `calendar` are bound methods, so importing one does not show its module.
_WEEK_NAMES = frozenset(
    ("calendar", "monthcalendar", "month", "weekheader", "firstweekday", "prmonth", "prcal")
)
_GETTEXT_NAMES = frozenset(("gettext", "ngettext", "pgettext", "npgettext"))
_MIME_NAMES = frozenset(("mimetypes", "guess_type", "guess_file_type", "guess_extension"))
_URL_NAMES = frozenset(("urljoin", "urlparse", "urlunparse", "urlunsplit", "geturl"))
_CHARSET_NAMES = frozenset(("MIMEText", "Charset", "Header", "set_charset"))
_XML_NAMES = frozenset(("xml", "ElementTree", "tostring", "tostringlist"))
_LOG_LEVEL_NAMES = frozenset(("getLevelName", "getLevelNamesMapping", "levelname"))
_SQLITE_NAMES = frozenset(
    ("sqlite3", "execute", "executemany", "read_sql", "read_sql_query", "to_sql")
)
_DJANGO_PAGE_NAMES = frozenset(
    (
        *("render", "render_to_string", "static", "reverse", "reverse_lazy", "resolve_url"),
        *("date_format", "time_format", "number_format", "localize"),
    )
)
_DJANGO_SIGNING_NAMES = frozenset(("signing", "Signer", "TimestampSigner", "salted_hmac"))
# With these, code runs a query on DuckDB's default connection.
_DUCKDB_NAMES = frozenset(("duckdb.sql", "duckdb.query", "duckdb.execute", "duckdb.from_query"))
RELEVANT_NAMES: Final = (
    _TEXT_NAMES
    | _LOCAL_TIME_NAMES
    | _LOCALE_NAMES
    | _PLATFORM_NAMES
    | _HOST_NAMES
    | _CORE_NAMES
    | _PLOT_NAMES
    | _CURRENT_FIGURE_NAMES
    | _NEW_FIGURE_NAMES
    | _DIALECT_NAMES
    | _WEEK_NAMES
    | _GETTEXT_NAMES
    | _MIME_NAMES
    | _URL_NAMES
    | _CHARSET_NAMES
    | _XML_NAMES
    | _LOG_LEVEL_NAMES
    | _SQLITE_NAMES
    | _DUCKDB_NAMES
)
CURRENT_FIGURE: Final = "matplotlib.figure"  # a run may change this setting, by drawing

_DECIMAL_FIELDS = ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps")
_decimal_values_of = attrgetter(*_DECIMAL_FIELDS)
# This context must stay alive, because its ``traps`` are only a view of its memory.
_DECIMAL_DEFAULT_CONTEXT = decimal.Context(
    prec=28,
    rounding=decimal.ROUND_HALF_EVEN,
    Emin=-999_999,
    Emax=999_999,
    capitals=1,
    clamp=0,
    traps=[decimal.InvalidOperation, decimal.DivisionByZero, decimal.Overflow],
)
_DECIMAL_DEFAULTS = _decimal_values_of(_DECIMAL_DEFAULT_CONTEXT)
_NUMPY_PRINT_DEFAULTS = {
    "precision": 8,
    "threshold": 1000,
    "edgeitems": 3,
    "linewidth": 75,
    "suppress": False,
    "nanstr": "nan",
    "infstr": "inf",
    "sign": "-",
    "floatmode": "maxprec",
    "legacy": False,
}
_TORCH_DEFAULTS = {
    "default_dtype": "torch.float32",
    "default_device": "cpu",
    "autocast": [],
    "float32_matmul_precision": "highest",
    "deterministic_algorithms": False,
}
# These only affect windows, and a notebook or the first plot may set them.
_MATPLOTLIB_WINDOW_SETTINGS = ("backend", "interactive", "toolbar", "webagg.", "savefig.directory")
_SEABORN_COLORMAPS = ("rocket", "mako", "icefire", "vlag", "flare", "crest")  # added by its import
_POLARS_FORMAT_DEFAULTS = {
    "set_fmt_float": "mixed",
    "set_thousands_separator": "",
    "set_decimal_separator": ".",
    "set_trim_decimal_zeros": False,
}
_XARRAY_DEFAULTS = {
    "arithmetic_broadcast": True,
    "arithmetic_join": "inner",
    "keep_attrs": "default",
    "use_new_combine_kwarg_defaults": False,
}
_PANDAS_DISPLAY_GROUPS = ("display.", "styler.")
_PANDAS_WARNING_OPTIONS = ("mode.chained_assignment", "mode.performance_warnings")


class SettingGroup(NamedTuple):
    """Settings that are read together.

    Attributes:
        module: The module that has them. Until it is loaded, only a file can change them.
        read: Returns those that differ from their defaults, for the calling thread.
        library: The distribution that the call has to use for them to matter, if any.
        names: The call has to use one of these names or libraries for them to matter, if given.
        unless_names: They do not matter to a call that uses one of these names.
        has_file: Returns whether a file will change them when the module is loaded.
    """

    module: str
    read: Reader
    library: str | None = None
    names: AbstractSet[str] | None = None
    unless_names: AbstractSet[str] = frozenset()
    has_file: Callable[[], bool] | None = None


def groups_for(libraries: Collection[str], names: AbstractSet[str]) -> list[SettingGroup]:
    """Return the groups of settings that may affect some code, such as NumPy's print options.

    Args:
        libraries: The libraries that the code uses.
        names: The names of the globals and attributes that occur in the code.
    """
    names_and_libraries = {*names, *libraries}
    groups = []
    for group in _GROUPS:
        if group.names is not None and group.names.isdisjoint(names_and_libraries):
            continue  # no name makes the group matter, as "strftime" does the locale
        if not group.unless_names.isdisjoint(names):
            continue  # a name rules the group out, as "subplots" does pyplot's figure
        if _may_use_library_of(group, libraries):
            groups.append(group)
    return groups


def _may_use_library_of(group: SettingGroup, libraries: Collection[str]) -> bool:
    """Return whether the group's library is among these libraries, or one of them may use it."""
    if group.library is None:
        return True  # these are Python's own settings
    package = group.module.partition(".")[0]
    return package in libraries or any(may_use(library, group.library) for library in libraries)


def is_for_display(group: SettingGroup) -> bool:
    return group.names is _TEXT_NAMES


def has_text_method(names: AbstractSet[str]) -> bool:
    """Return whether code names a way to make text that `text_conversions` does not examine."""
    return not _TEXT_NAMES.isdisjoint(names - {"str", "format"})


def read_changed(groups: Collection[SettingGroup]) -> dict[str, Any]:
    """Return the settings in these groups that differ from their defaults."""
    changed: dict[str, Any] = {}
    for group in groups:
        if group.module in sys.modules:
            changed |= group.read(sys.modules[group.module])
        elif group.has_file and group.has_file():
            with suppress(ImportError):  # the function will get the same error, if it needs this
                changed |= group.read(import_module(group.module))
    return changed


def _differences(prefix: str, values: Settings, defaults: Settings) -> Settings:
    return {prefix + name: value for name, value in values.items() if value != defaults.get(name)}


# --- Python ---------------------------------------------------------------------------------------


def _read_decimal(module: Any) -> Settings:
    values = _decimal_values_of(module.getcontext())
    if values == _DECIMAL_DEFAULTS:  # hot path: each call checks this
        return {}

    changed = {}
    for name, value, default in zip(_DECIMAL_FIELDS, values, _DECIMAL_DEFAULTS, strict=True):
        if value != default:
            changed[f"decimal.{name}"] = repr(value)
    return changed


def _read_time_zone(_: Any) -> Settings:
    """Return the local time zone unless it is UTC, whether ``TZ`` or the system has chosen it."""
    variable = os.environ.get("TZ", "UTC").lstrip(":").removeprefix("Etc/")
    zone = (time.tzname[0], time.timezone, time.altzone)
    if zone == ("UTC", 0, 0) and variable in ("UTC", "UTC0"):
        return {}
    return {"TZ": (variable, *zone)}


def _read_locale(module: Any) -> Settings:
    categories = ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")
    values = {name: module.setlocale(getattr(module, name)) for name in categories}
    return _differences("locale.", values, dict.fromkeys(categories, "C"))


def _read_platform(_: Any) -> Settings:
    name = machines.system_and_processor()
    return {} if name == "linux x86_64" else {"platform": name}


def _read_host_name(_: Any) -> Settings:
    return {"hostname": machines.host_name()}


def _read_core_counts(_: Any) -> Settings:
    return {"cpu_count": machines.core_counts()}


# --- libraries ------------------------------------------------------------------------------------


def _read_numpy_errors(numpy: Any) -> Settings:
    modes = numpy.geterr().items()
    return {f"numpy.{error}": mode for error, mode in modes if mode in ("raise", "call")}


def _read_numpy_printing(numpy: Any) -> Settings:
    return _differences("numpy.", numpy.get_printoptions(), _NUMPY_PRINT_DEFAULTS)


def _read_sklearn(config: Any) -> Settings:
    # `set_config` changes only the thread's copy of these defaults.
    defaults = vars(config)["_global_config"]
    values = config.get_config()
    return {} if values == defaults else _differences("sklearn.", values, defaults)


def _read_torch(torch: Any) -> Settings:
    values = {
        "default_dtype": str(torch.get_default_dtype()),
        "deterministic_algorithms": torch.are_deterministic_algorithms_enabled(),
    }
    if mode := torch_mode():  # since PyTorch 2.4
        _, values["autocast"] = mode
        values["default_device"] = torch.get_default_device().type
    with suppress(RuntimeError):  # the program has set the precision for each backend instead
        values["float32_matmul_precision"] = torch.get_float32_matmul_precision()
    return _differences("torch.", values, _TORCH_DEFAULTS)


def _read_matplotlib(matplotlib: Any) -> Settings:
    """Return the changed ``rcParams`` as one setting, since a style changes dozens of them."""
    # The methods of `dict` are used, because a lookup in ``rcParams`` may load a backend.
    defaults = dict(dict.items(matplotlib.rcParamsDefault))
    changed = [
        (name, repr(value))
        for name, value in dict.items(matplotlib.rcParams)
        if value != defaults.get(name) and not name.startswith(_MATPLOTLIB_WINDOW_SETTINGS)
    ]
    return {"matplotlib.rcParams": sorted(changed)} if changed else {}


def _has_matplotlibrc() -> bool:
    """Return whether there is a settings file in one of the places where Matplotlib looks."""
    if "MATPLOTLIBRC" in os.environ:
        return True
    config_home = os.environ.get("XDG_CONFIG_HOME") or os_path.expanduser("~/.config")
    folders = (
        os.curdir,
        os.environ.get("MPLCONFIGDIR") or os_path.join(config_home, "matplotlib"),
        os_path.expanduser("~/.matplotlib"),
    )
    return any(os_path.isfile(os_path.join(folder, "matplotlibrc")) for folder in folders)


def _read_matplotlib_colors(matplotlib: Any) -> Settings:
    """Return the colormaps and the names of colors that the program has registered."""
    settings = {}

    registry = vars(matplotlib.colormaps)
    added_names = registry.get("_cmaps", {}).keys() - set(registry.get("_builtin_cmaps", ()))
    for name in added_names:
        if name.removesuffix("_r") in _SEABORN_COLORMAPS:  # "_r" marks a reversed colormap
            continue  # merely importing seaborn registers these

        # Read all N colors, and the two special ones for values below and above the range.
        colormap = matplotlib.colormaps[name]
        all_colors = colormap(range(-1, colormap.N + 1))
        settings[f"matplotlib.colormaps.{name}"] = all_colors.tobytes()

    colors = matplotlib.colors.get_named_colors_mapping()
    defaults = _default_named_colors(matplotlib.colors)
    if colors != defaults:
        settings |= _differences("matplotlib.colors.", colors, defaults)
    return settings


@lru_cache(1)
def _default_named_colors(module: Any) -> Settings:
    colors = module.XKCD_COLORS | module.CSS4_COLORS | module.TABLEAU_COLORS | module.BASE_COLORS
    other_spellings = {
        name.replace(old, new): color
        for name, color in colors.items()
        for old, new in (("grey", "gray"), ("gray", "grey"))
        if ":" in name
    }
    return dict(other_spellings | colors)


class _UsedFigure:
    """Stands for a figure that has been drawn into, which cannot be hashed."""

    def __cache_key__(self) -> NoReturn:
        raise TypeError("pyplot's current figure is not empty; call plt.figure() in the function")


def _read_current_figure(pyplot: Any) -> Settings:
    if not pyplot.get_fignums():
        return {}
    figure = pyplot.gcf()
    if figure.axes or figure.texts:
        return {CURRENT_FIGURE: _UsedFigure()}
    return {CURRENT_FIGURE: repr((figure.bbox.bounds, figure.dpi, figure.get_facecolor()))}


def _read_polars_formats(config: Any) -> Settings:
    """Return the options of `polars.Config` that say how tables and numbers become text."""
    formats = {
        name: value
        for name, value in config.Config.state().items()
        if name.startswith(("POLARS_FMT_", "POLARS_TABLE_", "set_")) and value is not None
    }
    return _differences("polars.", formats, _POLARS_FORMAT_DEFAULTS)


def _read_xarray(options: Any) -> Settings:
    values = {name: options.OPTIONS[name] for name in _XARRAY_DEFAULTS if name in options.OPTIONS}
    return _differences("xarray.", values, _XARRAY_DEFAULTS)


def _attribute_group(library: str, module: str, path: str, *, default: object) -> SettingGroup:
    """Describe a setting that is an attribute below a module, such as ``mp.prec`` in mpmath."""
    read_attribute = attrgetter(path)

    def read(loaded_module: Any) -> Settings:
        try:
            value = read_attribute(loaded_module)
        except AttributeError:  # This version of the library lacks the setting.
            return {}
        return {} if value == default else {f"{library}.{path}": value}

    return SettingGroup(module, read, library, names={library})


class _PandasOptions(NamedTuple):
    """Options of pandas in parallel lists. The value of each is ``value_dicts[i][keys[i]]``."""

    names: list[str]
    value_dicts: list[dict[str, Any]]
    keys: list[str]
    defaults: list[Any]


def _read_pandas(config: Any, *, for_display: bool) -> Settings:
    """Return the options of pandas that differ from their defaults.

    ``for_display`` selects either the options that format tables, or all the rest.
    """
    option_count = len(vars(config)["_registered_options"])
    options = _find_pandas_options(config, option_count, for_display=for_display)

    # Hot path: pandas's `get_option` is slow, so read the values straight from its dicts.
    values = list(map(getitem, options.value_dicts, options.keys))
    if values == options.defaults:
        return {}

    # An option that controls a warning matters only if it turns that warning into an error.
    return {
        f"pandas.{name}": value
        for name, value, default in zip(options.names, values, options.defaults, strict=True)
        if value != default and (name not in _PANDAS_WARNING_OPTIONS or value == "raise")
    }


@lru_cache(2)
def _find_pandas_options(config: Any, option_count: int, *, for_display: bool) -> _PandasOptions:
    """Return the name and default of each option of pandas, and where its value is stored.

    Args:
        config: The module in which pandas keeps its options.
        option_count: Not used here. This function is cached, and a new count forces a new search.
        for_display: Selects either the options that format tables, or all the rest.
    """
    options = _PandasOptions(names=[], value_dicts=[], keys=[], defaults=[])
    for name, option in list(vars(config)["_registered_options"].items()):
        is_for_display = name.startswith(_PANDAS_DISPLAY_GROUPS)
        if is_for_display != for_display:
            continue

        # The value of "display.max_rows" is in ``_global_config["display"]["max_rows"]``.
        *groups, key = name.split(".")
        value_dict = vars(config)["_global_config"]
        for group in groups:
            value_dict = value_dict[group]

        options.names.append(name)
        options.value_dicts.append(value_dict)
        options.keys.append(key)
        options.defaults.append(option.defval)
    return options


def _read_memory_files(memory: Any) -> Settings:
    """Return the files under ``memory://``, which all users of fsspec in a process share."""
    store = dict(memory.MemoryFileSystem.store)
    if not store:
        return {}
    return {"fsspec.memory": [(path, store[path].getvalue()) for path in sorted(store)]}


_GROUPS = (
    SettingGroup("decimal", _read_decimal),  # any library may return a `Decimal`
    SettingGroup("time", _read_time_zone, names=_LOCAL_TIME_NAMES),
    SettingGroup("_locale", _read_locale, names=_LOCALE_NAMES),
    SettingGroup("sys", _read_platform, names=_PLATFORM_NAMES),
    SettingGroup("sys", _read_host_name, names=_HOST_NAMES),
    SettingGroup("sys", _read_core_counts, names=_CORE_NAMES),
    SettingGroup("numpy", _read_numpy_errors, "numpy"),
    SettingGroup("numpy", _read_numpy_printing, "numpy", _TEXT_NAMES),
    SettingGroup("pandas._config.config", partial(_read_pandas, for_display=False), "pandas"),
    SettingGroup(
        "pandas._config.config", partial(_read_pandas, for_display=True), "pandas", _TEXT_NAMES
    ),
    SettingGroup("sklearn._config", _read_sklearn, "scikit-learn"),
    SettingGroup("torch", _read_torch, "torch"),
    SettingGroup(
        "matplotlib", _read_matplotlib, "matplotlib", _PLOT_NAMES, has_file=_has_matplotlibrc
    ),
    SettingGroup("matplotlib", _read_matplotlib_colors, "matplotlib", _PLOT_NAMES),
    SettingGroup(
        "matplotlib.pyplot",
        _read_current_figure,
        "matplotlib",
        _CURRENT_FIGURE_NAMES,
        unless_names=_NEW_FIGURE_NAMES,
    ),
    SettingGroup("polars.config", _read_polars_formats, "polars", _TEXT_NAMES),
    SettingGroup("xarray.core.options", _read_xarray, "xarray", {"xarray"}),
    _attribute_group("mpmath", "mpmath", "mp.prec", default=53),
    _attribute_group("plotly", "plotly.io._templates", "templates.default", default="plotly"),
    _attribute_group("jax", "jax", "config.jax_enable_x64", default=False),
    SettingGroup("fsspec.implementations.memory", _read_memory_files, "fsspec"),
    SettingGroup("django.conf", library_choices.read_django, "django"),
    SettingGroup("django.conf", library_choices.read_django_pages, "django", _DJANGO_PAGE_NAMES),
    SettingGroup(
        "django.conf", library_choices.read_django_secret, "django", _DJANGO_SIGNING_NAMES
    ),
    SettingGroup("dspy", library_choices.read_dspy, "dspy"),
    SettingGroup("llama_index.core", library_choices.read_llama_index, "llama-index-core"),
    SettingGroup("dask.config", library_choices.read_dask, "dask", {"dask", "xarray"}),
    SettingGroup("plotly.express", library_choices.read_plotly_defaults, "plotly", {"plotly"}),
    SettingGroup("duckdb", library_choices.read_duckdb_macros, "duckdb", _DUCKDB_NAMES),
    SettingGroup(
        "csv",
        library_choices.read_csv_dialects,
        names=_DIALECT_NAMES,
        unless_names={"register_dialect"},
    ),
    SettingGroup("calendar", library_choices.read_first_weekday, names=_WEEK_NAMES),
    SettingGroup("gettext", library_choices.read_text_domain, names=_GETTEXT_NAMES),
    SettingGroup("mimetypes", library_choices.read_mime_types, names=_MIME_NAMES),
    SettingGroup("urllib.parse", library_choices.read_url_schemes, names=_URL_NAMES),
    SettingGroup("email.charset", library_choices.read_email_charsets, names=_CHARSET_NAMES),
    SettingGroup("xml.etree.ElementTree", library_choices.read_xml_prefixes, names=_XML_NAMES),
    SettingGroup("logging", library_choices.read_log_levels, names=_LOG_LEVEL_NAMES),
    SettingGroup("sqlite3", library_choices.read_sqlite_conversions, names=_SQLITE_NAMES),
)
