"""Finds everything that keeps a call from getting a key, so that one warning can name it all.

Deriving a key stops at the first obstacle. Advice on that alone would lead to a second warning.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from .default_keys import DefaultKeys
from .errors import NoKey, can_name_in_code, error_for_obstacles


def with_all_obstacles(
    error: NoKey, scheme: DefaultKeys, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> NoKey:
    """Extend an error by the other obstacles in the function's code and in a call's arguments."""
    try:
        code = scheme.code.current_version().reach
    except NoKey:
        return error

    errors: dict[str, NoKey] = {}
    classes: dict[str, type] = {}
    for argument in scheme.settings.parameters.arguments(args, kwargs):
        try:
            fingerprint = scheme.arguments.fingerprint(
                argument, scheme.arguments.new_hasher(), code
            )
            if not fingerprint.hashing_error:
                continue
            errors[argument.name] = scheme.arguments.no_key_error(
                argument, fingerprint.hashing_error
            )
        except NoKey as argument_error:
            errors[argument.name] = argument_error
        if can_name_in_code(type(argument.value)) and not isinstance(argument.value, Iterator):
            classes[argument.name] = type(argument.value)

    has_obstacle_in_code = bool(code.partly_hashed or code.unhashed.hidden_inputs)
    if not errors or (len(errors) == 1 and not has_obstacle_in_code):
        return error

    # A decorator takes only one ``hash_by``, so the classes share one piece of advice.
    combined = error_for_obstacles(
        scheme.settings.name, code.partly_hashed, code.unhashed.hidden_inputs, classes
    )
    others = [each.why for name, each in errors.items() if name not in classes]
    whole_text = ". Also, ".join(filter(None, [combined.why, *others]))
    return NoKey(scheme.settings.name, whole_text)
