"""Defines which fields a write to a subresource such as `status`, `scale` or `resize` may change."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from edgekube.api import validation
from edgekube.api.errors import Cause
from edgekube.api.patch.tree import set_or_remove
from edgekube.api.resource import AnyResource, Durability
from edgekube.apiserver.registry.strategies.certificates import prepare_approval, prepare_csr_status
from edgekube.apiserver.registry.strategies.pods import prepare_ephemeral, prepare_resize
from edgekube.apiserver.registry.strategy import durability_of, prepare_status, prepare_update, strategy_of
from edgekube.lib.json_types import JsonObject

Prepare = Callable[[AnyResource, JsonObject, JsonObject], None]
Validate = Callable[[AnyResource, JsonObject, JsonObject], Sequence[Cause]]


def _status_durability(resource: AnyResource, new: JsonObject, old: JsonObject) -> Durability:
    """Return how durably the datastore must save a status update.

    A resource that is kept only in memory (`Durability.VOLATILE`) always keeps that level.
    """
    if any(
        new["metadata"].get(name) != old["metadata"].get(name) for name in ("finalizers", "ownerReferences")
    ):
        return resource.durability
    return (
        resource.durability
        if resource.durability is Durability.VOLATILE
        else strategy_of(resource).status_durability
    )


def _validator_for(subresource: str) -> Validate:
    def validate(resource: AnyResource, new: JsonObject, old: JsonObject) -> Sequence[Cause]:
        return validation.validate_subresource(resource, new, old, subresource)

    return validate


@dataclass(frozen=True, slots=True, kw_only=True)
class SubresourceStrategy:
    """Defines how a write to a subresource is prepared, validated and stored."""

    prepare: Prepare
    validate: Validate = validation.update
    durability: Callable[[AnyResource, JsonObject, JsonObject], Durability] = durability_of
    admitted: bool = False
    """Whether the write goes through the full admission chain."""


def keep_only(*path: str) -> Prepare:
    """Return a `prepare` function that lets an update change only metadata and the field at `path`."""

    def prepare(_resource: AnyResource, new: JsonObject, old: JsonObject) -> None:
        desired: object = new
        for step in path:
            desired = desired.get(step) if isinstance(desired, dict) else None
        for field in [name for name in new if name not in {"metadata", "kind", "apiVersion"}]:
            del new[field]
        new.update({name: value for name, value in old.items() if name != "metadata"})
        parent = new
        for step in path[:-1]:
            parent[step] = dict(parent.get(step) or {})
            parent = parent[step]
        set_or_remove(parent, path[-1], desired)

    return prepare


WHOLE_OBJECT = SubresourceStrategy(prepare=prepare_update, admitted=True)
STATUS = SubresourceStrategy(
    prepare=prepare_status, durability=_status_durability, validate=_validator_for("status")
)
CSR_STATUS = SubresourceStrategy(prepare=prepare_csr_status, validate=_validator_for("status"), admitted=True)
APPROVAL = SubresourceStrategy(prepare=prepare_approval, validate=_validator_for("approval"), admitted=True)
FINALIZE = SubresourceStrategy(prepare=keep_only("spec", "finalizers"), validate=_validator_for("finalize"))
EPHEMERAL_CONTAINERS = SubresourceStrategy(
    prepare=prepare_ephemeral, validate=_validator_for("ephemeralcontainers"), admitted=True
)
RESIZE = SubresourceStrategy(prepare=prepare_resize, validate=_validator_for("resize"), admitted=True)
