"""Lists the attributes that libraries use only for bookkeeping, and that do not affect results.

These attributes change with use, or differ among processes, so keys leave them out. All others are
hashed: one that a later version of a library adds can cause a miss, but never a wrong result.
Before adding a name, read each use of it in the library, and add a real object to
tests/unit/memoize/real_models.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from tiercluster.values.classes import package_of

# By ``package.Class``, or by ``package`` for all of its classes. Subclasses inherit the names.
BOOKKEEPING: Final[Mapping[str, tuple[str, ...]]] = {
    "faiss.Index": ("referenced_objects",),  # keeps parts alive, which the index's pickle includes
    "faiss.IndexBinary": ("referenced_objects",),
    "scipy": ("_has_sorted_indices", "_has_canonical_format"),
    "sentence_transformers": (
        "model_card_data",
        "_model_card_vars",
        "_model_card_text",
        "_prompt_length_mapping",
        "_method_signature_cache",
        "_chat_template_suffix_cache",
    ),
    # Their first use turns off ``training``, which they never read. Their layers' flag is hashed.
    "sentence_transformers.CrossEncoder": ("training",),
    "sentence_transformers.Dense": ("training",),
    "sentence_transformers.Normalize": ("training",),
    "sentence_transformers.Pooling": ("training",),
    "sentence_transformers.SentenceTransformer": ("training",),
    "sentence_transformers.Transformer": ("training",),
    "sklearn": ("_stop_words_id",),  # an address
    "spacy.Language": ("_path",),  # where it was loaded from
    "spacy.Lemmatizer": ("cache", "_validated"),
    "torch.ConvertFrameBox": ("error_on_graph_break",),  # set by each compilation, for its errors
    "torch.Module": ("_is_hf_initialized",),
    "torch.OptimizedModule": ("_torchdynamo_wrapper_id",),  # an address
    "transformers.GenerationConfig": ("_original_object_hash",),  # salted in each process
    "transformers.Pipeline": ("call_count",),
    "transformers.PreTrainedModel": (
        "_output_capturing_hooks_installed",
        "_previous_max_cache_length",
    ),
    "transformers.PreTrainedTokenizerBase": ("deprecation_warnings",),
}
# The modules whose hooks on PyTorch's layers are added at first use, and only collect outputs.
COLLECTING_HOOKS: Final = ("transformers.utils.output_capturing",)


def class_and_base_names(cls: type) -> list[str]:
    """Return ``package.Class`` for a class and each of its bases, nearest first."""
    return [f"{package_of(base)}.{base.__name__}" for base in cls.__mro__]


def is_bookkeeping(cls: type, name: str) -> bool:
    """Return whether `BOOKKEEPING` lists an attribute for a class."""
    packages = [package_of(base) for base in cls.__mro__]
    owners = class_and_base_names(cls) + packages
    return any(name in BOOKKEEPING.get(owner, ()) for owner in owners)
