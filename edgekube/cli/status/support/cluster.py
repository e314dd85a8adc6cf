"""Add summaries of the cluster's objects, its events and the logs of its nodes to a support bundle."""

import json
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from edgekube.agent.kubelet.images.reference import invalid_reference_reason
from edgekube.cli.session import Session
from edgekube.cli.status.support.bundle import SupportBundle
from edgekube.cli.status.support.text_filter import MASK, TIME
from edgekube.client.errors import Unreachable

MAX_OBJECTS = 500
PAGE_OBJECTS = 50
MAX_EVENTS = 300
MAX_EVENT_CHARACTERS = 1500
"""The limit for the line of one event, which any user of a namespace can create."""
MAX_NODE_LOGS = 5
LOG_LINES = 300
MAX_LOG_BYTES = 256 << 10
IDENTITY = (
    "metadata.namespace,name,uid,creationTimestamp,deletionTimestamp status.conditions.type,status,reason"
)
CONTAINERS = "{containers}.name,image,resources {statuses}.name,ready,restartCount " + " ".join(
    f"{{statuses}}.{state}.reason,exitCode,finishedAt"
    for state in ("state.waiting", "state.terminated", "lastState.terminated")
)
WORKLOAD = "spec.replicas,paused status.replicas,readyReplicas,updatedReplicas"
FIELDS: Mapping[str, str] = {
    "/api/v1/nodes": (
        "spec.unschedulable,podCIDRs spec.taints.key,effect status.addresses,capacity,allocatable "
        "status.nodeInfo.architecture,osImage,kernelVersion,kubeletVersion,containerRuntimeVersion"
    ),
    "/api/v1/{}pods": " ".join(
        (
            "spec.nodeName,hostNetwork spec.volumes.name status.phase,reason,podIP",
            CONTAINERS.format(containers="spec.containers", statuses="status.containerStatuses"),
            CONTAINERS.format(containers="spec.initContainers", statuses="status.initContainerStatuses"),
        )
    ),
    "/apis/apps/v1/{}deployments": WORKLOAD,
    "/apis/apps/v1/{}statefulsets": WORKLOAD,
    "/apis/apps/v1/{}daemonsets": "status.desiredNumberScheduled,numberReady,updatedNumberScheduled",
    "/apis/batch/v1/{}jobs": "status.active,succeeded,failed",
    "/apis/batch/v1/{}cronjobs": "spec.schedule,suspend status.lastScheduleTime,lastSuccessfulTime",
    "/api/v1/{}services": "spec.type,clusterIPs,ports status.loadBalancer.ingress.ip",
    "/api/v1/{}persistentvolumeclaims": "spec.storageClassName,volumeName status.phase,capacity",
}
"""The only fields that are included, by collection. `a.b,c` stands for `a.b` and `a.c`."""
NAME = r"[\w./+-]*"
FORMATS: Mapping[str, str] = {
    **dict.fromkeys(("address", "ip", "podIP", "podCIDRs", "clusterIPs"), r"[0-9a-fA-F:./]+"),
    **dict.fromkeys(("osImage", "kernelVersion", "kubeletVersion"), r"[\w ()./+~-]+"),
    "containerRuntimeVersion": r"\w+://[\w.+~-]+",
    "schedule": r"@?[\w *?,./-]+",
}
"""The strings that a field may contain besides a name or a time. The API accepts any text in some fields."""
APP_OUTPUT_REASONS = frozenset({"Unhealthy", "ProbeWarning", "FailedPostStartHook", "FailedPreStopHook"})
"""The reasons of the events that quote a command of an app or its output."""


def add_cluster(bundle: SupportBundle, session: Session, *, namespace: str, has_node_logs: bool) -> None:
    """Add one namespace, or all if `namespace` is "".

    Raises:
        Unreachable: The server does not respond, so that each further request would have to time out.
    """
    if isinstance(error := bundle.add("Version of the API", partial(_version, session)), Unreachable):
        raise error
    scope = f"namespaces/{namespace}/" if namespace else ""
    for path, fields in FIELDS.items():
        read = partial(_summaries, session, path.format(scope), fields=fields)
        title = path.format("").rpartition("/")[2].title()
        if isinstance(error := bundle.add(title, read, is_verbatim=True), Unreachable):
            raise error
    bundle.add("Events", partial(_events, session, f"/api/v1/{scope}events"))
    if has_node_logs:
        bundle.add("Nodes whose logs were requested", partial(_add_node_logs, bundle, session))


def selected(tree: Any, paths: Sequence[Sequence[str]]) -> Any:
    """Return the parts of a JSON value at the given paths of keys. A path applies to each item of a list."""
    if not all(paths):
        return tree
    if isinstance(tree, list):
        return [selected(item, paths) for item in tree]
    keys = dict.fromkeys(path[0] for path in paths if path[0] in tree)
    return {key: selected(tree[key], [path[1:] for path in paths if path[0] == key]) for key in keys}


def without_free_text(tree: Any, field: str = "") -> Any:
    """Mask each string in a JSON value that lacks the format of its field, because it could be a secret."""
    if isinstance(tree, dict):
        return {key: without_free_text(value, key) for key, value in tree.items()}
    if isinstance(tree, list):
        return [without_free_text(item, field) for item in tree]
    if not isinstance(tree, str):
        return tree
    if field == "image":
        return MASK if invalid_reference_reason(tree) else tree
    return tree if re.fullmatch(f"{NAME}|{TIME}|{FORMATS.get(field, '')}", tree) else MASK


def _version(session: Session) -> str:
    return str(session.get("/version")["gitVersion"]).replace("+", " ")


def _summaries(session: Session, path: str, *, fields: str) -> str:
    groups = (each.rpartition(".") for each in f"{IDENTITY} {fields}".split())
    paths = [(*parent.split("."), name) for parent, _, names in groups for name in names.split(",")]
    lines = list[str]()
    token = ""
    for _ in range(MAX_OBJECTS // PAGE_OBJECTS):
        page = session.get(path, limit=str(PAGE_OBJECTS), **{"continue": token} if token else {})
        lines += (json.dumps(without_free_text(selected(item, paths))) for item in page["items"] or ())
        if not (token := page["metadata"].get("continue")):
            return "\n".join(lines)
    return "\n".join((*lines, "The remaining objects were left out."))


def _events(session: Session, path: str) -> str:
    lines = []
    for event in session.get(path)["items"] or ():
        subject = event.get("involvedObject", {})
        reason = event.get("reason", "")
        message = "" if reason in APP_OUTPUT_REASONS else " ".join(event.get("message", "").split())
        time = event.get("lastTimestamp") or event["metadata"].get("creationTimestamp", "")
        name = "/".join(filter(None, (subject.get(key) for key in ("kind", "namespace", "name"))))
        line = f"{time} {event.get('type', '')} {reason} {name} ({event.get('count', 1)}) {message}"
        # Drop the word that is cut, because the filter recognizes a URL's password only by the `@` after it.
        lines.append(f"{line} "[:MAX_EVENT_CHARACTERS].rpartition(" ")[0])
    return "\n".join(sorted(lines)[-MAX_EVENTS:])


def _add_node_logs(bundle: SupportBundle, session: Session) -> str:
    """Add the logs of a few connected nodes, beginning with those that have a problem. Return their names."""
    candidates = []
    for node in session.get("/api/v1/nodes", limit=str(MAX_OBJECTS))["items"] or ():
        conditions = {each["type"]: each["status"] for each in node.get("status", {}).get("conditions", ())}
        if (ready := conditions.pop("Ready", "Unknown")) != "Unknown":
            candidates.append(
                (ready == "True" and "True" not in conditions.values(), node["metadata"]["name"])
            )
    names = [name for _, name in sorted(candidates)[:MAX_NODE_LOGS]]
    for name in names:
        bundle.add(f"Log of node {name}", partial(_node_log, session, name))
    return "\n".join(names)


def _node_log(session: Session, name: str) -> str:
    query = [("query", "edgekube-agent"), ("query", "edgekube-server"), ("tailLines", str(LOG_LINES))]
    content = session.client.request("GET", f"/api/v1/nodes/{name}/proxy/logs/", query, limit=MAX_LOG_BYTES)
    return content.decode(errors="replace")
