"""The details of a pod as `kubectl describe` lays them out: containers with their state, not spec and status apart."""

from collections.abc import Iterator, Mapping
from typing import Any

from edgekube.cli.describe_lines import conditions, header_of, mapping, pair

SOURCES = {
    "configMap": "name", "secret": "secretName", "persistentVolumeClaim": "claimName", "hostPath": "path",
    "emptyDir": "medium", "nfs": "server", "csi": "driver",
}  # fmt: skip
"""What of a volume's source tells it from others."""


def lines_of(pod: Mapping[str, Any]) -> Iterator[str]:
    """Yield a pod's details."""
    spec, status = pod["spec"], pod.get("status") or {}
    yield from header_of(pod)
    host = f"{spec['nodeName']}/{status.get('hostIP', '')}" if spec.get("nodeName") else "<none>"
    yield pair("Node", host.rstrip("/"))
    yield pair("Service Account", spec.get("serviceAccountName", "default"))
    yield pair(
        "Status", "Terminating" if pod["metadata"].get("deletionTimestamp") else status.get("phase", "")
    )
    for name in ("reason", "message"):
        if status.get(name):
            yield pair(name.capitalize(), status[name])
    yield pair("IP", ", ".join(each["ip"] for each in status.get("podIPs") or ()) or "<none>")
    for title, field in (("Init Containers", "initContainers"), ("Containers", "containers")):
        states = {each["name"]: each for each in status.get(field[:-1] + "Statuses") or ()}
        if spec.get(field):
            yield f"{title}:"
        for container in spec.get(field) or ():
            yield from _container(container, states.get(container["name"]) or {})
    if status.get("conditions"):
        yield from conditions(status["conditions"])
    yield from _volumes(spec.get("volumes") or ())
    yield pair("QoS Class", status.get("qosClass", ""))
    yield from mapping("Node-Selectors", spec.get("nodeSelector"))


def _container(container: Mapping[str, Any], status: Mapping[str, Any]) -> Iterator[str]:
    yield f"  {container['name']}:"
    yield pair("Image", container.get("image", ""), indent=4)
    ports = [
        f"{each['containerPort']}/{each.get('protocol', 'TCP')}" for each in container.get("ports") or ()
    ]
    if ports:
        yield pair("Ports", ", ".join(ports), indent=4)
    for name in ("command", "args"):
        if container.get(name):
            yield pair(name.capitalize(), " ".join(container[name]), indent=4)
    yield from _state("State", status.get("state") or {"waiting": {}})
    if status.get("lastState"):
        yield from _state("Last State", status["lastState"])
    yield pair("Ready", status.get("ready", False), indent=4)
    yield pair("Restart Count", status.get("restartCount", 0), indent=4)
    for name, amounts in (container.get("resources") or {}).items():
        if isinstance(amounts, dict) and amounts:
            text = ", ".join(f"{key} {value}" for key, value in amounts.items())
            yield pair(name.capitalize(), text, indent=4)
    for name in ("livenessProbe", "readinessProbe", "startupProbe"):
        if container.get(name):
            yield pair(name[:-5].capitalize(), _probe(container[name]), indent=4)
    yield from _listed("Environment", [_variable(each) for each in container.get("env") or ()])
    yield from _listed("Mounts", [_mount(each) for each in container.get("volumeMounts") or ()])


def _state(title: str, state: Mapping[str, Any]) -> Iterator[str]:
    for name, more in state.items():
        yield pair(title, name.capitalize(), indent=4)
        for field in ("reason", "message", "exitCode", "signal", "startedAt", "finishedAt"):
            if (more or {}).get(field) not in (None, ""):
                label = {"exitCode": "Exit Code", "startedAt": "Started", "finishedAt": "Finished"}.get(
                    field, field.capitalize()
                )
                yield pair(label, more[field], indent=6)


def _probe(probe: Mapping[str, Any]) -> str:
    handler = next((name for name in ("exec", "httpGet", "tcpSocket", "grpc") if name in probe), "")
    where = probe.get(handler) or {}
    what = (
        " ".join(where.get("command", ())) or f"port {where.get('port', '')} {where.get('path', '')}".strip()
    )
    numbers = {"delay": "initialDelaySeconds", "timeout": "timeoutSeconds", "period": "periodSeconds"}
    times = " ".join(f"{name}={probe.get(field, 0)}s" for name, field in numbers.items())
    return f"{handler.removesuffix('Get').removesuffix('Socket')} {what} {times} #failure={probe.get('failureThreshold', 3)}"


def _variable(entry: Mapping[str, Any]) -> str:
    source = entry.get("valueFrom")
    if not source:
        return f"{entry['name']}: {entry.get('value', '')}"
    (kind, where), *_ = source.items()
    path = (
        where.get("fieldPath") or where.get("resource") or f"{where.get('name', '')}/{where.get('key', '')}"
    )
    return f"{entry['name']}: ({kind.removesuffix('Ref')} {path})"


def _mount(mount: Mapping[str, Any]) -> str:
    return f"{mount['mountPath']} from {mount['name']} ({'ro' if mount.get('readOnly') else 'rw'})"


def _listed(title: str, lines: list[str]) -> Iterator[str]:
    if lines:
        yield f"    {title}:"
        yield from (f"      {line}" for line in lines)


def _volumes(volumes: Any) -> Iterator[str]:
    if volumes:
        yield "Volumes:"
    for volume in volumes:
        kind = next((name for name in volume if name != "name"), "emptyDir")
        source = volume.get(kind) or {}
        detail = source.get(SOURCES.get(kind, ""), "")
        yield f"  {volume['name']}: {kind}{f' {detail}' if detail else ''}"
