"""Marks the Services of namespaces in which Pod Security forbids hostPorts.

Nodes give such a Service a port only if nothing else needs it. See `agent.network.services.machine_ports`.
"""

from edgekube.api.helpers.annotations import CONFINED_ANNOTATION
from edgekube.api.kinds.core_v1 import NAMESPACES
from edgekube.api.resource import Key
from edgekube.apiserver.admission.podsecurity.plugin import PodSecurity
from edgekube.apiserver.base.admission import Attributes, ObjectReader
from edgekube.lib.json_types import JsonObject


class ConfinedServices:
    """Sets the annotation `edgekube.io/confined` of Services, and ignores the value that a client sent."""

    verbs = frozenset({"create", "update"})
    resources = frozenset({"services"})

    def __init__(self, objects: ObjectReader, pod_security: PodSecurity) -> None:
        self._objects = objects
        self._pod_security = pod_security

    async def admit(self, attributes: Attributes) -> None:
        """Mark a Service that requests more than a cluster IP, if its namespace is confined."""
        spec = attributes.obj["spec"]
        metadata = attributes.obj["metadata"]
        annotations = dict(metadata.pop("annotations", None) or {})
        annotations.pop(CONFINED_ANNOTATION, None)
        is_exposed = spec.get("type") in {"NodePort", "LoadBalancer"} or spec.get("externalIPs")
        if is_exposed and await self._is_confined(attributes.target.namespace):
            annotations[CONFINED_ANNOTATION] = "true"
            if not attributes.target.subresource:
                _keep_status_managers(metadata, (attributes.old or {}).get("metadata", {}))
        if annotations:
            metadata["annotations"] = annotations

    readmit = admit

    async def _is_confined(self, name: str) -> bool:
        namespace = await self._objects.find(NAMESPACES, Key("", name))
        return namespace is None or self._pod_security.is_confined(namespace)


def _keep_status_managers(metadata: JsonObject, old: JsonObject) -> None:
    """Undo a client's change to the field managers of the status.

    The built-in load balancer leaves a Service alone if another manager owns its status. With a forged
    manager, the Service would keep its addresses while they are assigned to another Service.
    """
    sent = metadata.get("managedFields") or ()
    stored = list(filter(_owns_status, old.get("managedFields") or ()))
    if sent and list(filter(_owns_status, sent)) != stored:
        metadata["managedFields"] = [each for each in sent if each and not _owns_status(each)] + stored


def _owns_status(entry: JsonObject) -> bool:
    fields = entry.get("fieldsV1")
    return isinstance(fields, dict) and "f:status" in fields
