"""Resolve downward API references to pod fields and container resources.

This follows pkg/fieldpath and pkg/api/v1/resource in Kubernetes.
"""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from edgekube.agent.kubelet.common.pod_spec import container_named
from edgekube.api import quantity
from edgekube.api.types import core_v1
from edgekube.lib.errors import EdgekubeError


class UnknownField(EdgekubeError):
    """A downward API reference names an unsupported field, container or resource."""


@dataclass(frozen=True, slots=True)
class PodPlacement:
    """The downward API values that are not in the Pod object.

    `allocatable` holds the node's allocatable resources as quantity strings.
    """

    pod_ip: str = ""
    node_ip: str = ""
    allocatable: Mapping[str, str] = field(default_factory=dict)
    pod_ips: str = ""
    """All IP addresses of the pod, separated by commas."""
    node_ips: str = ""


_SUBSCRIPT = re.compile(r"metadata\.(labels|annotations)\['([^']*)'\]")

_FIELDS: dict[str, Callable[[core_v1.Pod, PodPlacement], str]] = {
    "metadata.name": lambda pod, _: pod.metadata.name,
    "metadata.namespace": lambda pod, _: pod.metadata.namespace,
    "metadata.uid": lambda pod, _: pod.metadata.uid,
    "metadata.labels": lambda pod, _: _lines(pod.metadata.labels),
    "metadata.annotations": lambda pod, _: _lines(pod.metadata.annotations),
    "spec.host": lambda pod, _: pod.spec.node_name,
    "spec.nodeName": lambda pod, _: pod.spec.node_name,
    "spec.serviceAccountName": lambda pod, _: pod.spec.service_account_name,
    "status.podIP": lambda _, placement: placement.pod_ip,
    "status.podIPs": lambda _, placement: placement.pod_ips or placement.pod_ip,
    "status.hostIP": lambda _, placement: placement.node_ip,
    "status.hostIPs": lambda _, placement: placement.node_ips or placement.node_ip,
}


def uses_node_ip(pod: core_v1.Pod, container: core_v1.Container) -> bool:
    """Return whether a variable of a container gets the node's IP address."""
    prefixes = ("status.hostIP", "status.podIP") if pod.spec.host_network else ("status.hostIP",)
    return any(
        source.field_ref is not None and source.field_ref.field_path.startswith(prefixes)
        for item in container.env
        if (source := item.value_from) is not None
    )


def field_value(pod: core_v1.Pod, path: str, placement: PodPlacement) -> str:
    """Return the value of a fieldRef.

    Args:
        path: The fieldPath, such as "metadata.name".

    Raises:
        UnknownField: The path is not supported.
    """
    if match := _SUBSCRIPT.fullmatch(path):
        source = pod.metadata.labels if match[1] == "labels" else pod.metadata.annotations
        return source.get(match[2], "")
    read = _FIELDS.get(path)
    if read is None:
        raise UnknownField(f"unsupported fieldPath: {path}")
    return read(pod, placement)


def resource_value(
    pod: core_v1.Pod, selector: core_v1.ResourceFieldSelector, placement: PodPlacement, *, container: str = ""
) -> str:
    """Return the value of a resourceFieldRef in units of its divisor, rounded up.

    Args:
        container: The container to use if the selector does not name one.

    Raises:
        UnknownField: The container does not exist, or the resource is not a limit or request.
    """
    name = selector.container_name or container
    target = container_named(pod, name)
    kind, _, resource = selector.resource.partition(".")
    if target is None or kind not in ("limits", "requests"):
        raise UnknownField(f"unsupported container resource : {selector.resource}")
    resources = target.resources or core_v1.ResourceRequirements()
    if kind == "limits":
        shared = pod.spec.resources.limits if pod.spec.resources else {}
        amount = (
            resources.limits.get(resource) or shared.get(resource) or placement.allocatable.get(resource, "0")
        )
    else:
        amount = resources.requests.get(resource) or resources.limits.get(resource, "0")
    divisor = quantity.parse(selector.divisor or "1") or quantity.parse("1")
    parsed_amount = quantity.parse(amount)
    return str(math.ceil(parsed_amount / divisor))


def _lines(pairs: Mapping[str, str]) -> str:
    return "\n".join(f"{key}={_quote(value)}" for key, value in sorted(pairs.items()))


def _quote(text: str) -> str:
    return (
        '"' + text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("\t", "\\t") + '"'
    )
