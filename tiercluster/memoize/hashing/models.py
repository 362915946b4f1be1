"""Objects whose pickle changes with use, or hides what they depend on: the exceptions to `states`.

Mostly they count by all their attributes, except those that are listed here as changing with use.
So what a later version of a library adds can cost a miss, but never gives a wrong result. Only a
type that many programs pass gets a place here.
"""

from __future__ import annotations

import glob
import io
import json
import os
import re
import sys
import weakref
from collections.abc import Callable
from copy import copy
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from tiercluster.memoize.code.bytecode import digest_of
from tiercluster.platforms.paths import os_path
from tiercluster.platforms.portable import system
from tiercluster.values.classes import (
    MAX_CLASSES,
    attributes,
    derives_from,
    module_of,
    package_of,
    with_attributes,
)
from tiercluster.values.digests import digest, remembered

from .references import DataPath
from .states import State

_MODULE = "torch.nn.modules.module:Module"
_SENTENCE_NOTES = (
    *("model_card_data", "_model_card_vars", "_model_card_text"),
    *("_prompt_length_mapping", "_method_signature_cache", "_chat_template_suffix_cache"),
)
# ``encode`` turns off ``training`` on these, which never read it. That of their layers counts.
_WITHOUT_MODE = ("SentenceTransformer", "Transformer", "Pooling", "Normalize")
_TOKENIZER_SOURCES = ("_vocab", "_merges", "vocab_file", "merges_file", "tokenizer_file")
_IMAGE_HANDLES = ("fp", "_fp", "png", "map", "_decoder", "_im", "_exif")
# In MessagePack, as Polars writes it: the start of a pickle, and a path with its length.
_PICKLE = re.compile(rb"\x80[\x04\x05]\x95|\xcc\x80[\x04\x05]\xcc\x95")
_SOURCE = re.compile(rb"\x81\xa5inner(?:([\xa0-\xbf])|\xd9(.)|\xda(..))", re.S)


class _Unloaded(NamedTuple):
    """An image before its pixels were read. ``source``: the name of its file, or its content."""

    held: dict[str, Any]
    digest: bytes
    source: str | bytes


_unloaded: dict[int, _Unloaded] = {}  # by the image's id, for as long as that lives


def is_model(kind: type) -> bool:
    """Return whether this module has a special rule for reading the state of a class's objects."""
    return _reader(kind) is not None


def is_module(kind: type) -> bool:
    """Return whether a class derives from PyTorch's ``Module``."""
    return "torch" in sys.modules and derives_from(kind, _MODULE)


def torch_mode() -> list[Any]:
    """Return this thread's gradient and autocast settings, which affect PyTorch's results.

    They are part of the key. Otherwise a result computed under ``no_grad`` would be a hit during
    training, and cut the gradient.
    """
    torch: Any = sys.modules.get("torch")
    if not hasattr(getattr(torch, "amp", None), "is_autocast_available"):  # absent, or before 2.4
        return []
    known = filter(torch.amp.is_autocast_available, ("cpu", "cuda", "mps", "xpu"))
    devices = filter(torch.is_autocast_enabled, known)
    casts = [[device, str(torch.get_autocast_dtype(device))] for device in devices]
    return [torch.is_grad_enabled(), casts]


def model_state(value: Any) -> State | None:
    """Return an object's state by the special rule for its class, or None without such a rule.

    Raises:
        TypeError: The state cannot be read.
    """
    kind: type = type(value)
    return read(value) if (read := _reader(kind)) else None


@lru_cache(MAX_CLASSES)
def _reader(kind: type) -> Callable[[Any], State] | None:
    names = (f"{package_of(base)}.{base.__name__}" for base in kind.__mro__)
    if package_of(kind) == "streamlit" and derives_from(kind, "collections.abc:Mapping"):
        return _session
    return next((_READERS[name] for name in names if name in _READERS), None)


def _without(held: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: held[name] for name in sorted(held) if name not in names}


def _module(module: Any) -> State:
    if not module_of(type(module)).startswith("sentence_transformers."):
        return State(_without(attributes(module)))
    twin = with_attributes(type(module), attributes(module))
    getattr(twin, "similarity_fn_name", None)  # its first use sets some attributes
    held = attributes(twin)
    if type(module).__name__ in _WITHOUT_MODE:
        del held["training"]
    return State(_without(held, *_SENTENCE_NOTES))


def _tokenizer(tokenizer: Any) -> State:
    """Return a tokenizer's state without truncation and padding, which each call sets anew."""
    held = _without(attributes(tokenizer), "deprecation_warnings")
    if not derives_from(type(held.get("_tokenizer")), "tokenizers:Tokenizer"):
        return State(held)
    text = held["_tokenizer"].to_str().encode()
    held["_tokenizer"] = remembered(
        lambda: [b"tokenizer", text],
        lambda: digest_of(_without(json.loads(text), "truncation", "padding")),
    )
    held["init_kwargs"] = _without(held["init_kwargs"], *_TOKENIZER_SOURCES)
    return State(_without(held, *_TOKENIZER_SOURCES))


def _bare_tokenizer(tokenizer: Any) -> State:
    return State(attributes(tokenizer), (tokenizer.to_str(), tokenizer.encode_special_tokens))


def _tree(tree: Any) -> State:
    """Return a scikit-learn tree's state without its integers: query counts and derived sizes."""
    return State({}, tuple(part for part in tree.__getstate__() if type(part) is not int))


def _spatial_tree(tree: Any) -> State:
    """Return a SciPy tree's state without its nodes, which are derived and hold addresses."""
    return State(attributes(tree), tuple(tree.__getstate__()[1:]))


def with_sorted_indices(matrix: Any) -> Any:
    """Return a sparse matrix with sorted indices, copying the matrix if necessary.

    SciPy sorts a compressed matrix in place even for ``max`` or ``astype``. This function changes
    nothing in the given matrix, not even the flag that says whether it is sorted.
    """
    if matrix.format not in ("csr", "csc") or copy(matrix).has_sorted_indices:
        return matrix
    twin = copy(matrix)
    twin.data = matrix.data.copy()
    twin.indices = matrix.indices.copy()
    twin.sort_indices()
    return twin


def _dtype(dtype: Any) -> State:
    """Return the defining attributes of a pandas dtype. The others are caches that use fills."""
    return State({}, (repr(dtype), *(getattr(dtype, name) for name in dtype._metadata)))


def _fragment(fragment: Any) -> State:
    """Return the state of a Parquet fragment, with its lazily read row groups as a cache."""
    *others, row_groups = fragment.__reduce__()[1]
    return State({"_cached_row_groups": row_groups}, tuple(others))


def _session(mapping: Any) -> State:
    """Return the items of a Streamlit session proxy, sorted because their order is unstable."""
    read = mapping.get_all if hasattr(type(mapping), "get_all") else mapping.__getitem__
    return State({}, tuple((name, read(name)) for name in sorted(mapping)))


# --- Polars ---------------------------------------------------------------------------------------


def _expression(expression: Any) -> State:
    return State({}, (_without_functions(expression.meta.serialize()),))


def _without_functions(data: bytes) -> bytes:
    if _PICKLE.search(data):
        raise TypeError("the Python function in a polars expression cannot be inspected")
    return data


def _lazy_frame(frame: Any) -> State:
    """Return a LazyFrame's query plan and scanned files. Raise TypeError for an unknown plan."""
    plan = _without_functions(frame.serialize())
    scans = plan.count(b"\xa7sources\x81\xa5Paths")
    sources = list(map(_source, _SOURCE.finditer(plan)))
    is_understood = plan.count(b"\xa4Scan") == scans <= len(sources)
    if not is_understood or not (scans or b"DataFrameScan" in plan):
        raise TypeError("the sources of this LazyFrame cannot be inspected; collect() it")
    if any("://" in source for source in sources):
        raise TypeError("this LazyFrame scans a URL, which cannot be checked")
    paths = [
        path for source in sources for path in (source, *sorted(glob.glob(source, recursive=True)))
    ]
    held = {name: value for name, value in attributes(frame).items() if name != "_ldf"}
    return State(held, (plan, digest_of(paths)), paths=tuple(map(DataPath, dict.fromkeys(paths))))


def _source(found: re.Match[bytes]) -> str:
    size = found[1][0] - 0xA0 if found[1] else int.from_bytes(found[2] or found[3])
    return os_path.expanduser(os.fsdecode(found.string[found.end() : found.end() + size]))


# --- images ---------------------------------------------------------------------------------------


def _image_file(image: Any) -> State:
    """Return the state of an image that was opened from a file, without loading its pixels.

    Loading would change what ``draft`` and ``thumbnail`` do. A loaded image keeps the same state
    for as long as it equals the content of its file.
    """
    if getattr(image, "is_animated", False):
        raise TypeError("the image has several frames; pass its Path, or a copy() of each frame")
    exif = {"_exif": None if image._exif is None else image._exif.tobytes()}
    held = _without(attributes(image), *_IMAGE_HANDLES)
    held["filename"] = os.fsencode(image.filename)  # as text, it would have the file hashed, too
    if image._im is None:
        earlier = _remember(image, held)
    elif id(image) in _unloaded and _is_as_in_file(image, _unloaded[id(image)]):
        earlier = _unloaded[id(image)]
    else:
        return State(held | exif, (image.copy(),))
    return State(earlier.held | exif, (earlier.digest,))


def _remember(image: Any, held: dict[str, Any]) -> _Unloaded:
    content = _file_content(image.fp)
    if id(image) not in _unloaded:
        weakref.finalize(image, _unloaded.pop, id(image), None)
    copies = {id(value): copy(value) for value in held.values()}  # loading changes some in place
    copied = {name: copies[id(value)] for name, value in held.items()}
    _unloaded[id(image)] = _Unloaded(copied, digest([content]), image.filename or content)
    return _Unloaded(held, *_unloaded[id(image)][1:])


def _is_as_in_file(image: Any, earlier: _Unloaded) -> bool:
    source = earlier.source
    try:
        content = source if isinstance(source, bytes) else Path(source).read_bytes()
    except OSError:
        return False
    if digest([content]) != earlier.digest:
        return False
    with import_module("PIL.Image").open(io.BytesIO(content)) as twin:
        twin.load()
        return bool(twin == image) and _public(attributes(twin)) == _public(attributes(image))


def _public(held: dict[str, Any]) -> set[str]:
    return {name for name in held if not name.startswith("_") and name != "is_animated"}


def _file_content(file: Any) -> bytes:
    if file is None:
        raise TypeError("the file of the image was closed before its load()")
    # Other threads may be using the file, so its position stays where it is, if possible.
    if type(file) is io.BytesIO:
        return file.getvalue()
    if type(getattr(file, "raw", file)) is io.FileIO:
        return system.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0)
    position = file.tell()
    try:
        file.seek(0)
        return bytes(file.read())
    finally:
        file.seek(position)


_READERS: dict[str, Callable[[Any], State]] = {
    "torch.Module": _module,
    "transformers.PreTrainedTokenizerBase": _tokenizer,
    "tokenizers.Tokenizer": _bare_tokenizer,
    "sklearn.KDTree": _tree,
    "sklearn.BallTree": _tree,
    "scipy.cKDTree": _spatial_tree,
    "pandas.ExtensionDtype": _dtype,
    "pyarrow.ParquetFileFragment": _fragment,
    "polars.Expr": _expression,
    "polars.LazyFrame": _lazy_frame,
    "PIL.ImageFile": _image_file,
}
