"""Defaults of Pods and pod templates."""

from edgekube.api import quantity
from edgekube.api.defaults import container, volumes
from edgekube.api.defaults.fill import fill, fill_empty, items
from edgekube.api.helpers.pod_resources import texts_of_pod
from edgekube.lib.json_types import JsonObject

CONTAINERS = ("containers", "initContainers")
_SPEC = {"dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler"}


def pod(tree: JsonObject) -> None:
    """Set the defaults of a Pod: those of a template, and those that only pods have."""
    spec = tree.setdefault("spec", {})
    pod_spec(spec)
    fill(spec, {"enableServiceLinks": True})
    if spec["terminationGracePeriodSeconds"] < 0:
        spec["terminationGracePeriodSeconds"] = 1
    for one in items(spec, *CONTAINERS):
        container.limits_as_requests(one)
        if spec.get("hostNetwork"):
            container.host_ports(one)


def pod_level_resources(spec: JsonObject) -> None:
    """
    Complete the resources of a pod that has some of its own (KEP-2837).

    Requests are those of its containers together, else its limits. It gets a limit where each container has one.
    """
    own = spec.get("resources", {})
    if not (own.get("requests") or own.get("limits")):
        return
    containers = {name: spec.get(name) for name in CONTAINERS}
    summed = texts_of_pod(containers, "requests")
    summed = {name: summed[name] for name in ("cpu", "memory") if name in summed}
    requests = own["requests"] = {**own.get("limits", {}), **summed, **own.get("requests", {})}
    limited = [one.get("resources", {}).get("limits", {}) for one in items(spec, *CONTAINERS)]
    for name, amount in texts_of_pod(containers, "limits").items():
        if name in requests and all(name in limits for limits in limited):
            own.setdefault("limits", {}).setdefault(name, max(amount, requests[name], key=quantity.parse))


def template(tree: JsonObject) -> None:
    """Set the defaults of a PodTemplateSpec."""
    tree.setdefault("metadata", {})
    pod_spec(tree.setdefault("spec", {}))


def pod_spec(spec: JsonObject) -> None:
    """Set the defaults of a PodSpec."""
    fill_empty(spec, _SPEC)
    spec.setdefault("securityContext", {})
    fill(spec, {"terminationGracePeriodSeconds": 30})
    account = spec.get("serviceAccountName") or spec.get("serviceAccount")
    if account:  # The second is the first's old name.
        spec["serviceAccountName"] = spec["serviceAccount"] = account
    for one in items(spec, *CONTAINERS, "ephemeralContainers"):
        container.container(one)
    for volume in items(spec, "volumes"):
        volumes.volume(volume)
