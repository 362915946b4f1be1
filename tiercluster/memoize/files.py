"""Files as inputs of cached functions: the hashes of their contents, and which a function opens.

See docs/decisions/0064-files-as-inputs.md.
"""

from __future__ import annotations

import glob
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from itertools import chain, islice
from pathlib import PurePath
from types import FrameType
from typing import Any, Final, NamedTuple

from tiercluster.errors import SerializationError

from .bytecode import FIELD
from .file_hashes import hashes
from .origins import STANDARD_LIBRARY, THIS_LIBRARY, is_installed, is_users
from .outside import NoValidator

MAX_FILES: Final = 100_000  # in one directory and those below it
MAX_OPENED: Final = MAX_FILES  # files whose use by one call is noted
MAX_SEARCHED: Final = 1000  # items of a value, and possible directories, that may name tables
DIRECTORY: Final = b"directory"  # in place of a hash
EXISTENCE_TESTS: Final = frozenset(("exists", "isfile", "is_file"))  # these raise no audit event

_NO_DATA = re.compile(r"__pycache__|\.git|\.ipynb_checkpoints|tiercluster-\d+")
_SYSTEM = ("/proc/", "/sys/", "/etc/", "/usr/share/", "/usr/lib/", "/System/", "/Library/")
_CODE = re.compile(r"\.(py|pyc|so)$|\.(egg|dist)-info/|/<[^/]*>$")
_FRAMES = (".csv", ".tsv", ".parquet", ".arrow", ".feather", ".ipc", ".ndjson", ".jsonl", ".h5")
# Libraries that open files unseen, and the suffixes of those files, which are all called tables.
_NATIVE_READERS = {
    ("polars", "pyarrow", "duckdb", "pyspark"): (*_FRAMES, ".pq", ".orc", ".gz", ".zst"),
    ("polars", "duckdb", "pyspark"): (".json", ".xlsx", ".avro", ".duckdb"),
    ("h5py", "tables", "netCDF4"): (".h5", ".hdf5", ".h5ad", ".nc"),
    ("pyogrio", "fiona", "rasterio"): (".shp", ".gpkg", ".geojson", ".tif", ".tiff"),
    ("cv2", "torchvision", "soundfile"): (".png", ".jpg", ".jpeg", ".mp4", ".wav", ".flac"),
    ("safetensors", "onnxruntime", "xgboost"): (".safetensors", ".onnx", ".ubj"),
}
_TABLES = tuple({one for suffixes in _NATIVE_READERS.values() for one in suffixes})
_DOCUMENTS = (*_FRAMES, ".json", ".yaml", ".yml", ".toml", ".ini", ".txt", ".pkl", ".npy", ".xlsx")
_READER = re.compile(r"(read|scan|load|open)_\w+|imread|sql|execute|File")
_DIRECTORY_READERS = ("read_parquet", "scan_parquet", "read_table", "dataset", "ParquetDataset")
_PARTITIONS = ("", "*=*/", "*=*/*=*/", "*=*/*=*/*=*/")
_QUOTED = re.compile(r"'([^'\n]{1,255}\.\w{2,8})'")  # a file in a query
_PLACEHOLDER = re.compile(r"\{[^{}]*\}|%\d*[sd]")
_LISTINGS = ("os.listdir", "os.scandir")
_EVENTS = frozenset(
    ("open", "import", "os.rename", "sqlite3.connect", "pickle.find_class", *_LISTINGS)
)

_watching: ContextVar[tuple[Opened, ...]] = ContextVar("tiercluster_opened", default=())


def contents(path: str, *, with_directories: bool) -> dict[str, bytes]:
    """The hash of the file at this path, or of each file below it, by path. Empty if there is none.
    SerializationError for a directory with more than `MAX_FILES`, `NoValidator` for a pipe or a
    device, and as in `hashes`."""
    found: dict[str, bytes] = {}
    regular: dict[str, os.stat_result] = {}
    waiting, entered = [path], set[tuple[int, int]]()
    for log in (f"{path}-wal", f"{path}.wal"):  # only they hold SQLite's and DuckDB's last commits
        with suppress(OSError, ValueError):
            waiting += [log] if os.path.getsize(log) else []
    while waiting:
        one = waiting.pop()
        try:
            status = os.stat(one)
            if stat.S_ISREG(status.st_mode):
                regular[one] = status
            elif stat.S_ISDIR(status.st_mode) and with_directories:
                found[one] = DIRECTORY
                if (status.st_dev, status.st_ino) not in entered:  # links can form a loop
                    entered.add((status.st_dev, status.st_ino))
                    names = sorted(name for name in os.listdir(one) if not _NO_DATA.fullmatch(name))
                    waiting += [os.path.join(one, name) for name in names]
        except (FileNotFoundError, NotADirectoryError, ValueError):
            continue
        except OSError as error:
            found[one] = b"error %d" % (error.errno or 0)
        else:
            if one == path and _is_stream(status):
                raise NoValidator(f"the stream {path} cannot be checked without consuming it")
        if len(found) + len(regular) + len(waiting) > MAX_FILES:
            raise SerializationError(
                f"{path} holds more than {MAX_FILES} files; pass it as a str, and give depends_on= "
                "a file that changes with them"
            )
    return found | hashes(regular)


def _is_stream(status: os.stat_result) -> bool:
    """Whether this is a pipe or a device, as ``/dev/stdin`` may be. ``/dev/null`` has no input."""
    if stat.S_ISCHR(status.st_mode):
        return status.st_rdev != os.stat(os.devnull).st_rdev
    return stat.S_ISFIFO(status.st_mode) or stat.S_ISBLK(status.st_mode)


class Opened:
    """The files that one call of a function opens, by real path and by what it did to them first.
    Only what Python itself opens in the same thread or task is seen. Native code opens files
    unseen, so the ``named`` ones are taken as read, unless they change.

    Attributes:
        unpickled: The module and name of the classes and functions that pickles have referred to.
        imports: The modules that Python has begun to import.
        is_incomplete: There were more than `MAX_OPENED` files.
    """

    is_incomplete = False

    def __init__(self, named: Iterable[Named] = ()) -> None:
        self.read: set[str] = set()
        self.written: set[str] = set()
        self._appended: set[str] = set()
        self._sought: set[str] = set()
        self.unpickled: set[tuple[str, str]] = set()
        self.imports: set[str] = set()
        self._named = [(one, stamps) for one in named if (stamps := one.stamps())]

    @contextmanager
    def watching(self) -> Iterator[None]:
        _install_hook()
        token = _watching.set((*_watching.get(), self))
        try:
            yield
        finally:
            with suppress(ValueError):  # an abandoned task is closed in another context
                _watching.reset(token)

    def note(self, path: str, flags: int) -> None:
        if path in self.read:
            return
        if len(self.read) + len(self.written) >= MAX_OPENED and path not in self.written:
            self.is_incomplete = True
        elif flags & (os.O_TRUNC | os.O_EXCL):
            self.written.add(path)
        elif flags & os.O_WRONLY:
            self._appended.update({path} - self.written)
            self.written.add(path)
        elif path not in self.written or path in self._appended:
            self.written.discard(path)
            self.read.add(path)

    def note_sought(self, path: str) -> None:
        """Note a directory that was listed, or a file that was not there."""
        if len(self._sought) < MAX_OPENED:
            self._sought.add(path)
        self.is_incomplete |= path not in self._sought

    def sought_beside(self, known: Sequence[str], tested: Iterable[str]) -> list[str]:
        """Where a new file could change the result, apart from the ``known`` paths and what is
        below them. ``tested``: the strings of code that asks whether files exist."""
        names = {os.path.normpath(one) for one in tested if one.endswith(_DOCUMENTS)}
        if not (names or self._sought):
            return []
        covered = {*map(os.path.realpath, known), *self.written}
        seen = [*known, *covered, *self.read]
        return sorted(
            path
            for path in self._sought
            if covered.isdisjoint((path, *map(str, PurePath(path).parents)))
            and _is_data(path)
            and not os.path.isfile(path)  # native code has written it
        ) + sorted(
            name
            for name in names
            if not any(path.endswith(re.split(r"[/*}\s]", name)[-1]) for path in seen)
        )

    def inputs_beside(self, known: Iterable[str]) -> list[str]:
        """The data files that were read, apart from the ``known`` ones."""
        if not (self.read or self._named):
            return []
        known = set(map(os.path.realpath, known))
        read = self.read.union(self._read_natively(known | self.read | self.written)) - known
        return sorted(path for path in read if _is_data(path) and os.path.isfile(path))

    def _read_natively(self, seen: set[str]) -> Iterator[str]:
        """A guess is dropped if it is explained: one of its files was ``seen``, or was written."""
        loaded = (ends for names, ends in _NATIVE_READERS.items() if sys.modules.keys() & names)
        suffixes = tuple(chain.from_iterable(loaded))
        for named, before in self._named:
            now = named.stamps()
            same = (path for path, _ in before.items() & now.items() if path.endswith(suffixes))
            paths = set(map(os.path.realpath, same))
            if not named.is_guess or (now == before and paths.isdisjoint(seen)):
                yield from paths - seen


def tables_in(value: Any) -> list[str]:
    """The strings that may name tables in a value, such as a list of files or a configuration."""
    if type(value) is str:  # or their directory
        return [value]
    found = [value]
    for one in found:  # it grows
        kind = type(one)
        if kind in (list, tuple, set, frozenset, dict):
            found += islice(one.values() if kind is dict else one, MAX_SEARCHED - len(found))
        elif kind.__dictoffset__ and not callable(one) and _is_record(kind):
            found += islice(vars(one).values(), MAX_SEARCHED - len(found))
    return [one for one in found if type(one) is str and one.endswith(_TABLES)]


def _is_record(kind: type) -> bool:
    return kind.__name__ in ("Namespace", "SimpleNamespace") or is_users(kind)


class Named(NamedTuple):
    """The patterns for the files that one string may stand for. ``is_guess``: it may mean only some
    of them, as ``f"data/{year}.csv"`` does."""

    patterns: Sequence[str]
    is_guess: bool = False

    def stamps(self) -> dict[str, int]:
        paths = (path for one in self.patterns for path in glob.iglob(one))
        return {path: _changed_ns(path) for path in islice(paths, MAX_OPENED)}


def named_tables(given: set[str], written: set[str], bases: list[str]) -> Iterator[Named]:
    """The tables that these strings name: by themselves, or below one of the ``bases``, a directory
    that another string names, or both. Only those ``written`` in the code may be patterns: visitors
    choose the ``given`` ones."""
    given, written = _with_quoted(given), _with_quoted(written)
    texts, reads_directories = given | written, not written.isdisjoint(_DIRECTORY_READERS)
    tables = {text for text in texts if text.endswith(_TABLES)}
    if not (tables or reads_directories):
        return
    roots, others = (
        ["", *filter(os.path.isdir, bases[:MAX_SEARCHED])],
        texts - tables - {"", ".", "/"},
    )
    below = (os.path.join(root, text) for root in roots for text in others)
    found = {*roots, *filter(os.path.isdir, islice(below, MAX_SEARCHED))}
    directories, reads = list(map(glob.escape, found)), any(map(_READER.fullmatch, written))
    for text in tables:
        name = _PLACEHOLDER.sub(FIELD, text) if text in written else glob.escape(text)
        name = name.replace(f"{FIELD}/", "/", name.startswith(f"{FIELD}/"))  # f"{DATA}/sales.csv"
        if reads or FIELD not in name:
            inside = [os.path.join(one, name.lstrip("/")) for one in directories if one]
            is_guess = FIELD in name or name[0] == "*"  # ``folder.glob("*.csv")`` means one folder
            yield Named([name, *inside], is_guess)
    for one in filter(None, directories) if reads_directories else ():
        yield Named([f"{one}/{below}*.parquet" for below in _PARTITIONS], is_guess=True)


def _with_quoted(texts: set[str]) -> set[str]:
    texts = texts.union(*map(_QUOTED.findall, texts))
    return {os.path.expanduser(one) if one[:2] == "~/" else one for one in texts if "\0" not in one}


def _changed_ns(path: str) -> int:
    try:
        return os.stat(path).st_ctime_ns
    except (OSError, ValueError):
        return 0


def note_inputs(paths: Iterable[str], absent: Iterable[str]) -> None:
    """Tell the enclosing cached calls about the files of an inner one, as a hit opens none."""
    for opened in _watching.get():
        for path in paths:
            opened.note(os.path.realpath(path), os.O_RDONLY)
        for path in absent:
            with suppress(ValueError):  # no valid path
                opened.note_sought(os.path.realpath(path))


def _is_data(path: str) -> bool:
    is_setting = path.startswith((*_SYSTEM, os.path.expanduser("~/."), f"{sys.prefix}/share/"))
    return not (is_setting or _CODE.search(path))


@cache
def _install_hook() -> None:
    sys.addaudithook(_audit)


def _audit(event: str, details: tuple[Any, ...]) -> None:
    if event not in _EVENTS or not (watching := _watching.get()):
        return
    if event == "import":
        for opened in watching:
            opened.imports.add(details[0])
        return
    if event == "pickle.find_class":
        new = [opened for opened in watching if details not in opened.unpickled]
        for opened in new if new and _is_for_function(sys._getframe(1), directly=False) else ():
            opened.unpickled.add(details)
        return
    # An error here would fail the user's own call. The path may be a descriptor, or invalid.
    with suppress(TypeError, ValueError, OSError):
        is_rename = event == "os.rename"
        flags = details[2] if event == "open" else os.O_TRUNC if is_rename else os.O_RDONLY
        path, is_listing = os.fsdecode(details[1 if is_rename else 0] or "."), event in _LISTINGS
        if is_installed(path) or not _is_for_function(sys._getframe(1), directly=is_listing):
            return
        path = os.path.realpath(path)
        is_missing = event == "open" and not flags & os.O_CREAT and not os.path.exists(path)
        for opened in watching:
            if is_listing or is_missing:
                opened.note_sought(path)
            if not is_listing:
                opened.note(path, flags)


def _is_for_function(frame: FrameType | None, *, directly: bool) -> bool:
    """Whether this frame works for the cached function, and not for an import or for the cache.
    ``directly``: nor for a library, as those search directories for their plugins and fonts."""
    is_outside = False
    while frame is not None and not (file := frame.f_code.co_filename).startswith(THIS_LIBRARY):
        if file.startswith("<frozen importlib") or "/zmq/auth/" in file:  # it reads credentials
            return False
        if "/importlib/metadata/" in file:  # it tries each entry of ``sys.path`` as an archive
            return False
        is_standard = file.startswith((STANDARD_LIBRARY, "<frozen")) and "-packages/" not in file
        is_library = "/importlib/" in file if is_standard else is_installed(file)
        if directly and is_library and not is_outside:
            return False
        is_outside, frame = is_outside or not is_standard, frame.f_back
    return is_outside or frame is None  # as in ``asyncio.to_thread(path.read_text)``
