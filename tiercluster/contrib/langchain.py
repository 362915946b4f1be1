"""A cache for LangChain's models: ``set_llm_cache(TierclusterCache(tiercluster.local()))``.

Responses are JSON, in which each object has one key: ``dict``, or the name of a listed class.
Neither LangChain's ``loads`` nor our default serializer is used: both let the writer of a value
choose among many more classes.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Any

from langchain_core.caches import BaseCache
from langchain_core.messages import AIMessage, AIMessageChunk, ChatMessage, ChatMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, Generation, GenerationChunk

from tiercluster import Client
from tiercluster.calls.api import Api
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.values.allowed import require_type
from tiercluster.values.serialization import DEFAULT, TTL, Default

from .settings import Location, client_for_bytes

_log = logging.getLogger("tiercluster")
_GENERATIONS = (Generation, GenerationChunk, ChatGeneration, ChatGenerationChunk)
_MESSAGES = (AIMessage, AIMessageChunk, ChatMessage, ChatMessageChunk)
_CLASSES = {kind.__name__: kind for kind in (*_GENERATIONS, *_MESSAGES)}
# The validators of LangChain raise any of these for a field of the wrong type.
_INVALID = (TypeError, ValueError, LookupError, AttributeError, RecursionError)


class TierclusterCache(BaseCache):
    """A LangChain cache for the responses of chat models and LLMs, in blocking and async calls.

    A response that would not come back equal is not cached, and the first one is logged as a
    warning. An entry that cannot be read is a miss.

    Args:
        nodes: A `Client`, node addresses, a ``tier://`` URL, or the path of a local cache.
            The client's serializer is not used.
        name: Caches with different names share no responses, and are cleared separately.
        ttl: How long to keep a response. The default is the client's ``default_ttl``.
        schemas: The pydantic models that responses may contain as parsed structured output.
        **options: Any argument of `Client`, ``url`` and ``hmac_key``.
    """

    def __init__(
        self,
        nodes: Location | Sequence[str] | Client | None = None,
        *,
        name: str = "default",
        ttl: TTL | Default = DEFAULT,
        schemas: Iterable[type[Any]] = (),
        **options: Any,
    ) -> None:
        self._client = client_for_bytes(nodes, options, "langchain")
        self._ttl = api_of(self._client).ttl_of(ttl)
        self._prefix = f"langchain:{_digest(name)[:16]}:"
        self._schemas = {
            _digest(schema.__module__, schema.__qualname__, schema.model_json_schema()): schema
            for schema in schemas
        }
        self._has_warned = False

    def lookup(self, prompt: str, llm_string: str) -> list[Generation] | None:
        found = self._read(prompt, llm_string)
        if found is None:
            switches.check_run_allowed(
                "LangChain", "no response could be read for this prompt and model"
            )
        return found

    def _read(self, prompt: str, llm_string: str) -> list[Generation] | None:
        api = self._json_api()
        key = self._prefix + _digest(prompt, llm_string)
        stored = runner_of(self._client)(api.or_recompute(api.get(key, None)))
        try:
            return None if stored is None else self._generations(stored)
        except _INVALID:
            return None

    def update(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        api = self._json_api()
        key = self._prefix + _digest(prompt, llm_string)
        try:
            stored = self._encode(list(return_val))
            if self._generations(stored) != list(return_val):
                raise ValueError("it would not come back equal")
            # A response has been paid for, so it survives a crash unless the client opts out.
            write = api.set(key, stored, self._ttl, persist=api.options.persist is not False)
            runner_of(self._client)(write)
        except _INVALID as error:  # the model's call must not fail, nor an older response remain
            level = logging.DEBUG if self._has_warned else logging.WARNING
            self._has_warned = True
            _log.log(level, "A response of a language model was not cached: %s", error)
            runner_of(self._client)(api.best_effort(api.delete(key, None), fallback=False))
        except TierclusterError as error:
            api.swallowed.note(error, "the response was returned but not cached")

    def clear(self, **kwargs: Any) -> None:
        """Delete the responses under this cache's ``name``, and no other keys of the client."""
        self._client.delete_prefix(self._prefix)

    def _json_api(self) -> Api:
        return api_of(self._client).with_serializer("json")

    def _encode(self, value: Any) -> Any:
        kind = type(value)
        if value is None or kind in (str, int, float, bool):
            return value
        if kind is list:
            return [*map(self._encode, value)]
        if kind is dict or kind in _CLASSES.values():
            fields = dict(value)
            if isinstance(value, ChatGeneration):  # it derives its text from its message
                del fields["text"]
            return {kind.__name__: {name: self._encode(item) for name, item in fields.items()}}
        for name, schema in self._schemas.items():
            if kind is schema:
                options = {"by_alias": True, "exclude_unset": True, "round_trip": True}
                return {name: value.model_dump_json(**options)}
        is_model = hasattr(kind, "model_json_schema")
        advice = "list that class in schemas=" if is_model else "use cached() for this call"
        raise TypeError(f"it contains an instance of {kind.__qualname__}; {advice}")

    def _decode(self, stored: Any) -> Any:
        if type(stored) is not dict:
            return [*map(self._decode, stored)] if type(stored) is list else stored
        ((kind, content),) = stored.items()
        if kind in self._schemas:
            return self._schemas[kind].model_validate_json(content)
        fields = {name: self._decode(item) for name, item in content.items()}
        return fields if kind == "dict" else _CLASSES[kind](**fields)

    def _generations(self, stored: Any) -> list[Generation]:
        found = require_type(list, self._decode(stored))
        if not all(type(item) in _GENERATIONS for item in found):
            raise TypeError("it is not a list of generations")
        return found


def _digest(*values: Any) -> str:
    return sha256(json.dumps(values).encode()).hexdigest()
