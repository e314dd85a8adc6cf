"""Table printers for Nodes and Namespaces."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, NONE, UNKNOWN, Printer, age, columns, name, spec, status
from edgekube.lib.json_types import JsonObject

ROLE = "node-role.kubernetes.io/"
OLD_ROLE = "kubernetes.io/role"
WIDE = ("Internal-IP", "External-IP", "OS-Image", "Kernel-Version", "Container-Runtime")


def _state(node: JsonObject) -> str:
    ready = next(
        (c.get("status") for c in status(node).get("conditions") or () if c["type"] == "Ready"), None
    )
    states = ["Unknown" if ready is None else "Ready" if ready == "True" else "NotReady"]
    if spec(node).get("unschedulable"):
        states.append("SchedulingDisabled")
    return ",".join(states)


def _roles(node: JsonObject) -> str:
    labels = node["metadata"].get("labels") or {}
    roles = {label.removeprefix(ROLE) for label in labels if label.startswith(ROLE)} - {""}
    if labels.get(OLD_ROLE):
        roles.add(labels[OLD_ROLE])
    return ",".join(sorted(roles)) or NONE


def _address(node: JsonObject, kind: str) -> str:
    return next((a["address"] for a in status(node).get("addresses") or () if a["type"] == kind), NONE)


def node_cells(node: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Node."""
    info = status(node).get("nodeInfo") or {}
    return [
        name(node),
        _state(node),
        _roles(node),
        age(node, now),
        info.get("kubeletVersion", ""),
        _address(node, "InternalIP"),
        _address(node, "ExternalIP"),
        info.get("osImage") or UNKNOWN,
        info.get("kernelVersion") or UNKNOWN,
        info.get("containerRuntimeVersion") or UNKNOWN,
    ]


def namespace_cells(namespace: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Namespace."""
    return [name(namespace), status(namespace).get("phase", ""), age(namespace, now)]


PRINTERS = {
    "nodes": Printer(columns("Status", "Roles", AGE, "Version", wide=WIDE), node_cells),
    "namespaces": Printer(columns("Status", AGE), namespace_cells),
}
