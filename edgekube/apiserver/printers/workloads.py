"""Table printers for workload resources.

These are Deployments, ReplicaSets, StatefulSets, DaemonSets, ReplicationControllers, ControllerRevisions and
PodTemplates.
"""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import (
    AGE,
    NONE,
    Printer,
    age,
    columns,
    containers,
    integer,
    label_selector,
    labels,
    name,
    spec,
    status,
)
from edgekube.lib.json_types import JsonObject

WIDE = ("Containers", "Images", "Selector")


def _images(obj: JsonObject) -> tuple[str, str]:
    return containers((spec(obj).get("template") or {}).get("spec") or {})


def _template(obj: JsonObject) -> list[str]:
    return [*_images(obj), label_selector(spec(obj).get("selector"))]


def deployment_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Deployment."""
    state = status(obj)
    ready = f"{state.get('readyReplicas', 0)}/{spec(obj).get('replicas', 0)}"
    updated = state.get("updatedReplicas", 0)
    available = state.get("availableReplicas", 0)
    return [name(obj), ready, updated, available, age(obj, now), *_template(obj)]


def _counts(obj: JsonObject) -> list[int]:
    state = status(obj)
    return [spec(obj).get("replicas", 0), state.get("replicas", 0), state.get("readyReplicas", 0)]


def replica_set_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ReplicaSet."""
    return [name(obj), *_counts(obj), age(obj, now), *_template(obj)]


def controller_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ReplicationController."""
    return [name(obj), *_counts(obj), age(obj, now), *_images(obj), labels(spec(obj).get("selector"))]


def stateful_set_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a StatefulSet."""
    ready = f"{status(obj).get('readyReplicas', 0)}/{spec(obj).get('replicas', 0)}"
    return [name(obj), ready, age(obj, now), *_images(obj)]


def daemon_set_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a DaemonSet."""
    state = status(obj)
    fields = (
        "desiredNumberScheduled",
        "currentNumberScheduled",
        "numberReady",
        "updatedNumberScheduled",
        "numberAvailable",
    )
    counts = [state.get(field, 0) for field in fields]
    pod_spec = (spec(obj).get("template") or {}).get("spec") or {}
    return [name(obj), *counts, labels(pod_spec.get("nodeSelector")), age(obj, now), *_template(obj)]


def revision_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a ControllerRevision."""
    owners = obj["metadata"].get("ownerReferences") or ()
    owner = next((reference for reference in owners if reference.get("controller")), None)
    controller = NONE
    if owner:
        group = owner["apiVersion"].rpartition("/")[0]
        kind = owner["kind"].lower()
        controller = f"{kind}.{group}/{owner['name']}" if group else f"{kind}/{owner['name']}"
    return [name(obj), controller, obj.get("revision", 0), age(obj, now)]


def template_cells(obj: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a PodTemplate."""
    template = obj.get("template") or {}
    pod_labels = (template.get("metadata") or {}).get("labels")
    return [name(obj), *containers(template.get("spec") or {}), labels(pod_labels), age(obj, now)]


COUNTS = (integer("Desired"), integer("Current"), integer("Ready"))

PRINTERS = {
    "deployments.apps": Printer(
        columns("Ready", "Up-to-date", "Available", AGE, wide=WIDE), deployment_cells
    ),
    "replicasets.apps": Printer(columns(*COUNTS, AGE, wide=WIDE), replica_set_cells),
    "replicationcontrollers": Printer(columns(*COUNTS, AGE, wide=WIDE), controller_cells),
    "statefulsets.apps": Printer(columns("Ready", AGE, wide=WIDE[:2]), stateful_set_cells),
    "daemonsets.apps": Printer(
        columns(*COUNTS, integer("Up-to-date"), integer("Available"), "Node Selector", AGE, wide=WIDE),
        daemon_set_cells,
    ),
    "controllerrevisions.apps": Printer(columns("Controller", "Revision", AGE), revision_cells),
    "podtemplates": Printer(columns("Containers", "Images", "Pod Labels", AGE), template_cells),
}
