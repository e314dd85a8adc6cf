"""Sets the Dangling condition of each FlowSchema, which is true if its priority level does not exist."""

from collections.abc import Sequence
from dataclasses import replace

import msgspec

from edgekube.api.helpers.conditions import conditions_with
from edgekube.api.kinds.flowcontrol_v1 import FLOW_SCHEMAS, PRIORITY_LEVELS
from edgekube.api.resource import AnyResource, Key, Resource, key_of
from edgekube.api.types import meta_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import format_time
from edgekube.lib.json_types import JsonObject
from edgekube.server.controllers.context import ControllerContext

DANGLING = "Dangling"


class FlowControlObject(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that the FlowSchema status controller reads from an API object.

    The object is a FlowSchema or a PriorityLevelConfiguration.
    """

    metadata: meta_v1.ObjectMeta = meta_v1.ObjectMeta()
    spec: JsonObject = {}
    status: JsonObject = {}

    @property
    def level(self) -> str:
        """The name of the priority level that the FlowSchema references."""
        name: str = self.spec.get("priorityLevelConfiguration", {}).get("name", "")
        return name


def _typed(resource: AnyResource) -> Resource[FlowControlObject]:
    return replace(resource, type=FlowControlObject)


def conditions(schema: FlowControlObject, *, found: bool, now: str) -> Sequence[JsonObject] | None:
    """Return a FlowSchema's new conditions, or None if they are already up to date.

    Args:
        schema: The FlowSchema.
        found: Whether its priority level exists.
        now: The current time in RFC 3339 format.
    """
    desired = {
        "type": DANGLING,
        "status": "False" if found else "True",
        "reason": "Found" if found else "NotFound",
        "message": f'This FlowSchema references the PriorityLevelConfiguration object named "{schema.level}" '
        + ("and it exists" if found else "but there is no such object"),
    }
    if any(desired.items() <= old.items() for old in schema.status.get("conditions") or ()):
        return None
    return conditions_with(schema.status, desired, now=now)


class FlowSchemaStatusReconciler:
    """Writes the Dangling condition of each FlowSchema."""

    def __init__(self, context: ControllerContext) -> None:
        self.schemas = context.informers.of(_typed(FLOW_SCHEMAS))
        self.levels = context.informers.of(_typed(PRIORITY_LEVELS))
        self._writer = ObjectWriter(context.client, self.schemas)
        self._clock = context.clock

    async def reconcile(self, key: Key) -> float | None:
        """Update the Dangling condition of one FlowSchema."""
        schema = self.schemas.get(key)
        if schema is None or schema.metadata.deletion_timestamp:
            return None
        found = self.levels.get(Key("", schema.level)) is not None
        desired = conditions(schema, found=found, now=format_time(self._clock()))
        if desired is not None:
            await self._writer.patch(key, {"status": {"conditions": desired}}, subresource="status")
        return None

    def schemas_of_level(self, level: FlowControlObject) -> list[Key]:
        """Return the keys of the FlowSchemas that reference the given priority level."""
        return [key_of(schema) for schema in self.schemas if schema.level == level.metadata.name]


def build(context: ControllerContext) -> Controller[Key]:
    """Create the controller that writes the status of FlowSchemas."""
    reconciler = FlowSchemaStatusReconciler(context)
    controller = Controller("flowschema-status", reconciler)
    controller.watch(reconciler.schemas, lambda schema: [key_of(schema)])
    controller.watch(reconciler.levels, reconciler.schemas_of_level)
    return controller
