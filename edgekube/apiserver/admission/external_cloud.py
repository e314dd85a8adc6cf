"""Admission plugins that let boards share a cluster with a vendor's cloud controller manager.

That controller assumes that every node is in its cloud. It deletes a node that is not Ready and has no
instance, adds every node to its load balancers, and reports that the network of an unknown node is down.
"""

from contextlib import aclosing

from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.helpers.external_cloud import (
    EXCLUDE_LABEL,
    PROVIDED_IP_ANNOTATION,
    is_instance,
    plan_exclusion,
)
from edgekube.api.helpers.node_labels import INSTANCE_LABELS
from edgekube.api.kinds.core_v1 import NODES
from edgekube.apiserver.base.admission import Attributes
from edgekube.apiserver.node.identity import node_of
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.json_types import JsonObject

_CONTROLLER_USER_SUFFIXES = ("cloud-controller-manager", ":kube-system:node-controller")
_NETWORK_CONDITION = "NetworkUnavailable"


class BoardDeletion:
    """Keeps a cloud controller from deleting the Node of a board, which would revoke the board's access.

    The controller's usual user names are always refused, because it may run before the server is configured
    for it. If the server or a node expects a controller, one with other credentials is recognized by its
    request. It sends empty DeleteOptions, whereas kubectl always sends a propagation policy.

    A foreign provider ID would not be enough. Each vendor interprets it differently, and a new Node is not
    Ready before its agent has reported whether it is an instance.
    """

    verbs = frozenset({"delete"})
    resources = frozenset({"nodes"})

    def __init__(self, storage: ObjectStorage, *, external_cloud: bool) -> None:
        self._storage = storage
        self._external_cloud = external_cloud

    async def validate(self, attributes: Attributes) -> None:
        """Raise Forbidden if a cloud controller deletes a joined node that is not one of its instances."""
        node = attributes.obj
        if _is_instance(node) or KEY_ANNOTATION not in (node["metadata"].get("annotations") or {}):
            return
        if attributes.user.name.endswith(_CONTROLLER_USER_SUFFIXES):
            raise attributes.forbid(
                "the node is not a cloud instance, so a cloud controller cannot delete it"
            )
        if not attributes.propagation and (self._external_cloud or await self._expects_controller(node)):
            raise attributes.forbid(
                "the node is not a cloud instance, so it is protected from the cloud controller. To delete "
                "it, use kubectl, or set propagationPolicy in the request"
            )

    async def _expects_controller(self, board: JsonObject) -> bool:
        """Return whether another node has `--cloud-provider=external`. A board must not protect itself."""
        async with aclosing(self._storage.iterate(NODES, "")) as nodes:
            async for node in nodes:
                meta = node["metadata"]
                is_other = meta["name"] != board["metadata"]["name"]
                if is_other and PROVIDED_IP_ANNOTATION in (meta.get("annotations") or {}):
                    return True
        return False


class CloudNodeFields:
    """Gives one owner to each Node field that both an agent and the cloud controller write.

    The other writer's change is dropped instead of refused, so that the rest of its write takes effect.
    """

    verbs = frozenset({"create", "update"})
    resources = frozenset({"nodes"})
    handles_subresources = True

    async def admit(self, attributes: Attributes) -> None:
        """Exclude a board from cloud load balancers, and restore the fields that the writer does not own."""
        node = attributes.obj
        _set_exclusion(node)
        if attributes.old is None:
            return
        if not node_of(attributes.user):
            _keep_network_condition(node, attributes.old)
        elif _is_instance(attributes.old):
            _keep_instance_metadata(node, attributes.old)

    readmit = admit


def _is_instance(node: JsonObject) -> bool:
    return is_instance((node.get("spec") or {}).get("providerID") or "")


def _labels(node: JsonObject) -> dict[str, str]:
    return dict(node["metadata"].get("labels") or {})


def _set_exclusion(node: JsonObject) -> None:
    labels = _labels(node)
    current = labels.pop(EXCLUDE_LABEL, None)
    desired = plan_exclusion(current, is_outside_cloud=not _is_instance(node))
    if desired != current:
        node["metadata"]["labels"] = labels if desired is None else {**labels, EXCLUDE_LABEL: desired}


def _keep_instance_metadata(node: JsonObject, old: JsonObject) -> None:
    """Restore the addresses, the region and the instance type, which belong to the cloud controller."""
    if addresses := (old.get("status") or {}).get("addresses"):
        node["status"] = {**(node.get("status") or {}), "addresses": addresses}
    if kept := {name: value for name, value in _labels(old).items() if name in INSTANCE_LABELS}:
        node["metadata"]["labels"] = _labels(node) | kept


def _keep_network_condition(node: JsonObject, old: JsonObject) -> None:
    """Restore NetworkUnavailable, which belongs to the agent because pods do not use the cloud's routes."""
    conditions, old_conditions = ((each.get("status") or {}).get("conditions") or () for each in (node, old))
    kept = [each for each in old_conditions if each.get("type") == _NETWORK_CONDITION]
    if kept != [each for each in conditions if each.get("type") == _NETWORK_CONDITION]:
        others = [each for each in conditions if each.get("type") != _NETWORK_CONDITION]
        node["status"] = {**(node.get("status") or {}), "conditions": [*others, *kept]}
