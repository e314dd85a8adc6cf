"""Update strategies of subresources: which fields a write to `status`, `scale` or `resize` may change."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from edgekube.api import validation
from edgekube.api.errors import Cause
from edgekube.api.resource import AnyResource, Durability
from edgekube.apiserver.registry.strategies.certificates import prepare_approval, prepare_csr_status
from edgekube.apiserver.registry.strategies.pods import prepare_ephemeral, prepare_resize
from edgekube.apiserver.registry.strategy import durability_of, prepare_status, prepare_update, strategy_of
from edgekube.lib.json_types import JsonObject

Prepare = Callable[[AnyResource, JsonObject, JsonObject], None]
Validate = Callable[[AnyResource, JsonObject, JsonObject], Sequence[Cause]]


def _status_durability(row: AnyResource, new: JsonObject, old: JsonObject) -> Durability:
    """Never more durable than the resource itself."""
    if any(
        new["metadata"].get(name) != old["metadata"].get(name) for name in ("finalizers", "ownerReferences")
    ):
        return row.durability
    return row.durability if row.durability is Durability.VOLATILE else strategy_of(row).status_durability


def _rules_of(subresource: str) -> Validate:
    def validate(row: AnyResource, new: JsonObject, old: JsonObject) -> Sequence[Cause]:
        return validation.part(row, new, old, subresource)

    return validate


@dataclass(frozen=True, slots=True, kw_only=True)
class SubresourceStrategy:
    """How a write to a subresource is prepared, validated and stored."""

    prepare: Prepare
    validate: Validate = validation.update
    durability: Callable[[AnyResource, JsonObject, JsonObject], Durability] = durability_of
    admitted: bool = False
    """Whether admission sees it."""


def keep_only(*path: str) -> Prepare:
    """Return a preparation that keeps of an update one field and the metadata the client may set."""

    def prepare(_row: AnyResource, new: JsonObject, old: JsonObject) -> None:
        desired: object = new
        for step in path:
            desired = desired.get(step) if isinstance(desired, dict) else None
        for field in [name for name in new if name not in {"metadata", "kind", "apiVersion"}]:
            del new[field]
        new.update({name: value for name, value in old.items() if name != "metadata"})
        holder = new
        for step in path[:-1]:
            holder[step] = dict(holder.get(step) or {})
            holder = holder[step]
        if desired:
            holder[path[-1]] = desired
        else:
            holder.pop(path[-1], None)

    return prepare


WHOLE_OBJECT = SubresourceStrategy(prepare=prepare_update, admitted=True)
STATUS = SubresourceStrategy(
    prepare=prepare_status, durability=_status_durability, validate=_rules_of("status")
)
CSR_STATUS = SubresourceStrategy(prepare=prepare_csr_status, validate=_rules_of("status"), admitted=True)
APPROVAL = SubresourceStrategy(prepare=prepare_approval, validate=_rules_of("approval"), admitted=True)
FINALIZE = SubresourceStrategy(prepare=keep_only("spec", "finalizers"), validate=_rules_of("finalize"))
EPHEMERAL_CONTAINERS = SubresourceStrategy(
    prepare=prepare_ephemeral, validate=_rules_of("ephemeralcontainers"), admitted=True
)
RESIZE = SubresourceStrategy(prepare=prepare_resize, validate=_rules_of("resize"), admitted=True)
