"""A mypy plugin that gives each piece of a node's state one owner: the module of its class.

Import contracts cannot see shared state, and a search by name cannot tell which class a field
belongs to. The type checker knows that, so `./dev check` has it enforce two rules on the classes in
``node/store`` and ``node/peers``, and on those that they use most, of failover and of the ranking:

1. No other module assigns a field. It calls a method that is named for the change instead.
2. The collections that hold the state of slots are read-only in all other modules.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mypy.errorcodes import ErrorCode
from mypy.nodes import MemberExpr
from mypy.plugin import AttributeContext, Plugin
from mypy.types import Instance, Type, get_proper_type

GUARDED = (
    "tiercluster.node.store.",
    "tiercluster.node.peers.",
    "tiercluster.node.failover.",
    "tiercluster.operations.ranking.",
)
# By class, the fields of rule 2; docs/internals/protocol.md#the-state-of-a-slot explains them.
SLOT_STATE = {
    "Completeness": (
        *(
            "incomplete",
            "postponed",
            "backfillable",
            "partly_stored",
            "slots_with_known_rows",
            "unaccounted",
        ),
        *("slots_with_unshared_entries", "kept_by_larger_disk", "guest_slots"),
    ),
    "LedgerTable": (
        "unloaded_slots",
        "wanted_slots",
        "deferred_changes",
        "suspended_slots",
        "restoring_slots",
        "slots_to_hide",
    ),
    "EntryStore": ("unchecked", "min_epochs", "kept_slots"),
    "Missing": ("slots",),
    "ReplicaState": ("min_epochs", "reset_slots"),
    "GuestSlots": ("slots_to_share",),
}
READ_ONLY = {"builtins.set": "builtins.frozenset", "builtins.list": "typing.Sequence"}
OWNERSHIP = ErrorCode("ownership", "Only the module of a class assigns its fields", "General")


class Ownership(Plugin):
    """Sees each access to a field of a guarded class."""

    def get_attribute_hook(self, fullname: str) -> Callable[[AttributeContext], Type] | None:
        return partial(_check_access, fullname) if fullname.startswith(GUARDED) else None


def _check_access(fullname: str, access: AttributeContext) -> Type:
    """Report an assignment from another module, and return the type that the field has there."""
    owner, class_name, field = fullname.rsplit(".", 2)
    user = access.api.tree.fullname
    is_in_source = isinstance(access.context, MemberExpr)  # else a protocol is being compared
    if user == owner or not is_in_source:
        return access.default_attr_type
    if access.is_lvalue:
        advice = f"{class_name}.{field} belongs to {owner}: call a method of that class"
        access.api.fail(advice, access.context, code=OWNERSHIP)
    elif field in SLOT_STATE.get(class_name, ()):
        return _read_only(access)
    return access.default_attr_type


def _read_only(access: AttributeContext) -> Type:
    collection = get_proper_type(access.default_attr_type)
    assert isinstance(collection, Instance)
    name = READ_ONLY.get(collection.type.fullname, "typing.Mapping")
    return access.api.named_generic_type(name, list(collection.args))


def plugin(version: str) -> type[Plugin]:
    """Return the plugin's class. This is the function that mypy looks for."""
    return Ownership
