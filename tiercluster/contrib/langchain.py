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
from tiercluster.client.setup import api_of, runner_of
from tiercluster.errors import TierclusterError
from tiercluster.memoize import switches
from tiercluster.procedures.api import Api
from tiercluster.values.allowed import require_type
from tiercluster.values.serialization import DEFAULT, TTL, Default

from .settings import Location, client_for_bytes

_log = logging.getLogger("tiercluster")
_GENERATIONS = (Generation, GenerationChunk, ChatGeneration, ChatGenerationChunk)
_MESSAGES = (AIMessage, AIMessageChunk, ChatMessage, ChatMessageChunk)
_CLASSES = {kind.__name__: kind for kind in (*_GENERATIONS, *_MESSAGES)}
# The validators of LangChain raise any of these for a field of the wrong type.
_VALIDATION_ERRORS = (TypeError, ValueError, LookupError, AttributeError, RecursionError)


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
        generations = self._read(prompt, llm_string)
        if generations is None:
            switches.check_run_allowed(
                "LangChain", "no response could be read for this prompt and model"
            )
        return generations

    def _read(self, prompt: str, llm_string: str) -> list[Generation] | None:
        """Return the cached response to a prompt, or None if it is missing or cannot be decoded."""
        api = self._json_api()
        key = self._prefix + _digest(prompt, llm_string)
        stored = runner_of(self._client)(api.errors.or_recompute(api.get(key, None)))
        try:
            return None if stored is None else self._decode_generations(stored)
        except _VALIDATION_ERRORS:
            return None

    def update(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        """Store a model's response. A failure is logged, and does not fail the model's call."""
        api = self._json_api()
        run = runner_of(self._client)
        key = self._prefix + _digest(prompt, llm_string)

        try:
            encoded = self._encode(list(return_val))
            if self._decode_generations(encoded) != list(return_val):
                raise ValueError(
                    "this cache stores responses as JSON, and the copy rebuilt from JSON does not "
                    "equal the original response; the model will be called again for this prompt"
                )

            # A response has been paid for, so it survives a crash unless the client opts out.
            run(api.set(key, encoded, self._ttl, persist=api.options.persist is not False))
        except _VALIDATION_ERRORS as error:
            level = logging.DEBUG if self._has_warned else logging.WARNING
            self._has_warned = True
            _log.log(level, "A response of a language model was not cached: %s", error)

            # Do not leave an older response in the cache.
            run(api.errors.best_effort(api.delete(key, None), fallback=False))
        except TierclusterError as error:
            api.swallowed.note(error, "the response was returned but not cached")

    def clear(self, **kwargs: Any) -> None:
        """Delete the responses under this cache's ``name``, and no other keys of the client."""
        self._client.delete_prefix(self._prefix)

    def _json_api(self) -> Api:
        return api_of(self._client).with_serializer("json")

    def _encode(self, value: Any) -> Any:
        """Convert part of a response to JSON data, in which an object is ``{type name: content}``.

        Raises TypeError for a type that is neither one of LangChain's nor listed in ``schemas``.
        """
        value_type = type(value)
        if value is None or value_type in (str, int, float, bool):
            return value
        if value_type is list:
            return [self._encode(item) for item in value]

        if value_type is dict or value_type in _CLASSES.values():
            fields = dict(value)
            if isinstance(value, ChatGeneration):
                del fields["text"]  # It is derived from the message.
            return {
                value_type.__name__: {name: self._encode(item) for name, item in fields.items()}
            }

        for schema_id, schema in self._schemas.items():
            if value_type is schema:
                content = value.model_dump_json(by_alias=True, exclude_unset=True, round_trip=True)
                return {schema_id: content}

        is_pydantic_model = hasattr(value_type, "model_json_schema")
        advice = (
            "list that class in schemas="
            if is_pydantic_model
            else "call the model from a function that is decorated with cached() instead"
        )
        raise TypeError(f"it contains an instance of {value_type.__qualname__}; {advice}")

    def _decode(self, stored: Any) -> Any:
        """Rebuild a value from the JSON data that `_encode` has produced."""
        if type(stored) is list:
            return [self._decode(item) for item in stored]
        if type(stored) is not dict:
            return stored

        [(type_name, content)] = stored.items()
        if type_name in self._schemas:
            return self._schemas[type_name].model_validate_json(content)

        fields = {name: self._decode(item) for name, item in content.items()}
        return fields if type_name == "dict" else _CLASSES[type_name](**fields)

    def _decode_generations(self, stored: Any) -> list[Generation]:
        generations = require_type(list, self._decode(stored))
        if not all(type(item) in _GENERATIONS for item in generations):
            raise TypeError("it is not a list of generations")
        return generations


def _digest(*values: Any) -> str:
    return sha256(json.dumps(values).encode()).hexdigest()
