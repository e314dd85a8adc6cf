"""The table printer for Pods. It follows printPod in Kubernetes' pkg/printers/internalversion."""

from datetime import datetime
from types import GenericAlias
from typing import Any, NamedTuple, TypedDict, cast

from edgekube.api.edge.node_conditions import NODE_NOT_READY
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types.meta_v1 import ObjectMeta
from edgekube.apiserver.printers.base import (
    AGE,
    NONE,
    Column,
    Printer,
    age,
    columns,
    name,
    since,
    spec,
    status,
)
from edgekube.lib.json_types import JsonObject

WIDE = ("IP", "Node", "Nominated Node", "Readiness Gates")


class _PodSummary(NamedTuple):
    reason: str
    ready: int
    restarts: int
    last: str
    initializing: bool = False


def _condition(pod: JsonObject, kind: str, *, reason: str = "") -> bool:
    return any(
        c["type"] == kind and (c.get("reason") == reason if reason else c.get("status") == "True")
        for c in status(pod).get("conditions") or ()
    )


def _terminated(state: JsonObject) -> str:
    if state.get("reason"):
        return str(state["reason"])
    if state.get("signal"):
        return f"Signal:{state['signal']}"
    return f"ExitCode:{state.get('exitCode', 0)}"


def _last_finished_at(container: JsonObject) -> str:
    ended = (container.get("lastState") or {}).get("terminated") or {}
    return ended.get("finishedAt") or ""


def _init_reason(state: JsonObject, index: int, total: int) -> str:
    """Return the Status column for a pod that is waiting for this init container."""
    if ended := state.get("terminated"):
        return f"Init:{_terminated(ended)}"
    waiting = (state.get("waiting") or {}).get("reason", "")
    if waiting and waiting != "PodInitializing":
        return f"Init:{waiting}"
    return f"Init:{index}/{total}"


def _summarize_init_containers(
    pod: JsonObject, reason: str, sidecars: set[str]
) -> tuple[_PodSummary, _PodSummary]:
    """Summarize the status of a pod's init containers.

    Returns:
        A summary of all init containers, and a summary of only the sidecar containers.
    """
    restarts = side_restarts = ready = 0
    last = side_last = ""
    total = len(spec(pod).get("initContainers") or ())
    initializing = False
    for index, container in enumerate(status(pod).get("initContainerStatuses") or ()):
        sidecar = container["name"] in sidecars
        restarts += container.get("restartCount", 0)
        last = max(last, _last_finished_at(container))
        if sidecar:
            side_restarts += container.get("restartCount", 0)
            side_last = max(side_last, _last_finished_at(container))
        state = container.get("state") or {}
        if "terminated" in state and not state["terminated"].get("exitCode"):
            continue
        if sidecar and container.get("started"):
            ready += bool(container.get("ready"))
            continue
        reason = _init_reason(state, index, total)
        initializing = True
        break
    return (
        _PodSummary(reason, ready, restarts, last, initializing=initializing),
        _PodSummary(reason, ready, side_restarts, side_last),
    )


def _summarize_containers(pod: JsonObject, start: _PodSummary) -> _PodSummary:
    reason, ready, restarts, last, _ = start
    running = False
    for container in reversed(status(pod).get("containerStatuses") or ()):
        restarts += container.get("restartCount", 0)
        last = max(last, _last_finished_at(container))
        state = container.get("state") or {}
        if waiting := (state.get("waiting") or {}).get("reason"):
            reason = waiting
        elif "terminated" in state:
            reason = _terminated(state["terminated"])
        elif container.get("ready") and "running" in state:
            running = True
            ready += 1
    if reason == "Completed" and running:
        reason = "Running" if _condition(pod, "Ready") else "NotReady"
    return _PodSummary(reason, ready, restarts, last)


def _summarize(pod: JsonObject) -> _PodSummary:
    phase = status(pod).get("phase", "Unknown")
    reason = status(pod).get("reason") or phase
    if not spec(pod).get("nodeName") and _condition(pod, "PodScheduled", reason="SchedulingGated"):
        reason = "SchedulingGated"
    sidecars = {
        c["name"] for c in spec(pod).get("initContainers") or () if c.get("restartPolicy") == "Always"
    }
    summary = side = _PodSummary(reason, 0, 0, "")
    if status(pod).get("initContainerStatuses"):
        summary, side = _summarize_init_containers(pod, reason, sidecars)
    if not summary.initializing or _condition(pod, "Initialized"):
        summary = _summarize_containers(pod, side)
    if _condition(pod, "Ready", reason=NODE_NOT_READY):
        # Kubernetes would print "1/1 Running" here, based on container statuses that are no longer updated.
        summary = summary._replace(reason=NODE_NOT_READY, ready=0)
    if "deletionTimestamp" in pod["metadata"]:
        if status(pod).get("reason") == "NodeLost":
            return summary._replace(reason="Unknown")
        if phase not in TERMINAL_PHASES:
            return summary._replace(reason="Terminating")
    return summary


def _gates(pod: JsonObject) -> str:
    gates = [gate["conditionType"] for gate in spec(pod).get("readinessGates") or ()]
    return f"{sum(_condition(pod, gate) for gate in gates)}/{len(gates)}" if gates else NONE


def cells(pod: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Pod."""
    summary = _summarize(pod)
    inits = spec(pod).get("initContainers") or ()
    total = len(spec(pod).get("containers") or ()) + sum(c.get("restartPolicy") == "Always" for c in inits)
    restarts = str(summary.restarts)
    if summary.restarts and summary.last:
        restarts += f" ({since(summary.last, now)} ago)"
    addresses = [item["ip"] for item in status(pod).get("podIPs") or ()] or [status(pod).get("podIP", "")]
    return [
        name(pod),
        f"{summary.ready}/{total}",
        summary.reason,
        restarts,
        age(pod, now),
        addresses[0] or NONE,
        spec(pod).get("nodeName") or NONE,
        status(pod).get("nominatedNodeName") or NONE,
        _gates(pod),
    ]


def _partial_type(names: str, **nested: Any) -> Any:
    """Return a TypedDict type with which only the given fields are decoded.

    Args:
        names: The field names, separated by spaces.
        nested: The types of additional fields, by field name.
    """
    members = dict.fromkeys(names.split(), Any) | {name: kind | None for name, kind in nested.items()}
    return cast("Any", TypedDict)("Members", members, total=False)


def _partial_list_type(names: str) -> Any:
    return GenericAlias(list, _partial_type(names))


def _shape() -> Any:
    return _partial_type(
        "",
        metadata=_partial_type(" ".join(ObjectMeta.__struct_encode_fields__)),
        spec=_partial_type(
            "nodeName readinessGates",
            containers=_partial_list_type(""),
            initContainers=_partial_list_type("name restartPolicy"),
        ),
        status=_partial_type(
            "phase reason podIP podIPs nominatedNodeName initContainerStatuses",
            conditions=_partial_list_type("type status reason"),
            containerStatuses=_partial_list_type("ready restartCount state lastState"),
        ),
    )


PRINTERS = {
    "pods": Printer(
        columns("Ready", "Status", Column("Restarts"), AGE, wide=WIDE),
        cells,
        shape=_shape(),
    )
}
