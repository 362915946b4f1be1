"""The state of PyTorch's modules, and of the tokenizers and image files that feed them.

These count by all their attributes, except those that are listed here as changing with use. So an
attribute that a later version of a library adds can cost a miss, but never gives a wrong result.
"""

from __future__ import annotations

import io
import json
import os
import sys
from collections.abc import Callable
from functools import lru_cache
from hashlib import sha256
from typing import Any

from tiercluster.values.classes import (
    MAX_CLASSES,
    attributes,
    derives_from,
    module_of,
    native_base,
    with_attributes,
)

_MODULE = "torch.nn.modules.module:Module"
_SENTENCE_NOTES = (
    *("model_card_data", "_model_card_vars", "_model_card_text"),
    *("_prompt_length_mapping", "_method_signature_cache", "_chat_template_suffix_cache"),
)
# ``encode`` turns off ``training`` on these, which never read it. That of their layers counts.
_WITHOUT_MODE = ("SentenceTransformer", "Transformer", "Pooling", "Normalize")
_TOKENIZER_SOURCES = ("_vocab", "_merges", "vocab_file", "merges_file", "tokenizer_file")
_IMAGE_HANDLES = ("fp", "_fp", "png", "map", "_decoder", "_im", "_exif")


def is_model(kind: type) -> bool:
    """Whether objects of this class, and those within them, are nothing but their state."""
    return _reader(kind) is not None


def is_module(kind: type) -> bool:
    return "torch" in sys.modules and derives_from(kind, _MODULE)


def torch_mode() -> list[Any]:
    """The settings of this thread that change what a module returns. Otherwise a result from under
    ``no_grad`` would be a hit during training, and cut the gradient."""
    torch: Any = sys.modules.get("torch")
    if not hasattr(getattr(torch, "amp", None), "is_autocast_available"):  # absent, or before 2.4
        return []
    known = filter(torch.amp.is_autocast_available, ("cpu", "cuda", "mps", "xpu"))
    devices = filter(torch.is_autocast_enabled, known)
    casts = [[one, str(torch.get_autocast_dtype(one))] for one in devices]
    return [torch.is_grad_enabled(), casts]


def model_state(value: Any) -> tuple[Any, ...] | None:
    """None unless its class `is_model`. TypeError if its state cannot be read."""
    kind: type = type(value)
    return (read(value),) if (read := _reader(kind)) else None


@lru_cache(MAX_CLASSES)
def _reader(kind: type) -> Callable[[Any], Any] | None:
    if native_base(kind) is not object:
        return _NATIVE.get(f"{module_of(kind)}:{kind.__name__}")
    return next((read for base, read in _BY_BASE.items() if derives_from(kind, base)), None)


def _without(held: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: held[name] for name in sorted(held) if name not in names}


def _module(module: Any) -> Any:
    if not module_of(type(module)).startswith("sentence_transformers."):
        return _without(attributes(module), "_flat_weight_refs")  # an RNN's, to its own parameters
    twin = with_attributes(type(module), attributes(module))
    getattr(twin, "similarity_fn_name", None)  # its first use sets some attributes
    held = attributes(twin)
    if type(module).__name__ in _WITHOUT_MODE:
        del held["training"]
    return _without(held, *_SENTENCE_NOTES)


def _tokenizer(tokenizer: Any) -> Any:
    """Each call sets the truncation and padding of the backend, from its own arguments."""
    held = _without(attributes(tokenizer), "deprecation_warnings")
    if not derives_from(type(held.get("_tokenizer")), "tokenizers:Tokenizer"):
        return held
    backend = _without(json.loads(held["_tokenizer"].to_str()), "truncation", "padding")
    held["_tokenizer"] = json.dumps(backend)
    held["init_kwargs"] = _without(held["init_kwargs"], *_TOKENIZER_SOURCES)
    return _without(held, *_TOKENIZER_SOURCES)


def _image_file(image: Any) -> Any:
    """It is not loaded here, which would change what ``draft`` and ``thumbnail`` do."""
    if getattr(image, "is_animated", False):
        raise TypeError("the image has several frames; pass its Path, or a copy() of each frame")
    content = _file_digest(image.fp) if image._im is None else image.copy()
    exif = None if image._exif is None else image._exif.tobytes()
    return content, exif, _without(attributes(image), *_IMAGE_HANDLES)


def _file_digest(file: Any) -> bytes:
    if file is None:
        raise TypeError("the file of the image was closed before its load()")
    # Other threads may be using the file, so its position stays where it is, if possible.
    if type(file) is io.BytesIO:
        return sha256(file.getvalue()).digest()
    if type(getattr(file, "raw", file)) is io.FileIO:
        return sha256(os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0)).digest()
    position = file.tell()
    try:
        file.seek(0)
        return sha256(file.read()).digest()
    finally:
        file.seek(position)


_BY_BASE = {
    _MODULE: _module,
    "transformers.tokenization_utils_base:PreTrainedTokenizerBase": _tokenizer,
    "PIL.ImageFile:ImageFile": _image_file,
}
_NATIVE: dict[str, Callable[[Any], Any]] = {
    "tokenizers:Tokenizer": lambda one: (one.to_str(), one.encode_special_tokens, attributes(one)),
    "tokenizers:AddedToken": lambda one: one.__getstate__(),
}
