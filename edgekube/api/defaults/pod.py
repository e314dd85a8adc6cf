"""Sets the defaults of Pods and pod templates."""

from edgekube.api import quantity
from edgekube.api.defaults import container, volumes
from edgekube.api.defaults.fill import fill, fill_empty, items
from edgekube.api.helpers.pod_resources import texts_of_pod
from edgekube.lib.json_types import JsonObject

CONTAINERS = ("containers", "initContainers")
_SPEC = {"dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler"}


def pod(tree: JsonObject) -> None:
    """Set the defaults of a Pod, including those that do not apply to pod templates."""
    spec = tree.setdefault("spec", {})
    pod_spec(spec)
    fill(spec, {"enableServiceLinks": True})
    if spec["terminationGracePeriodSeconds"] < 0:
        spec["terminationGracePeriodSeconds"] = 1
    for entry in items(spec, *CONTAINERS):
        container.limits_as_requests(entry)
        if spec.get("hostNetwork"):
            container.host_ports(entry)


def pod_level_resources(spec: JsonObject) -> None:
    """Fill in the missing pod-level resource requests and limits (KEP-2837).

    A pod that sets no pod-level request or limit is left unchanged. A request defaults to the total of the
    containers' requests, or otherwise to the pod's limit. A limit gets a default only if every container has
    a limit for that resource.
    """
    pod_resources = spec.get("resources", {})
    if not (pod_resources.get("requests") or pod_resources.get("limits")):
        return
    containers = {name: spec.get(name) for name in CONTAINERS}
    summed = texts_of_pod(containers, "requests")
    summed = {name: summed[name] for name in ("cpu", "memory") if name in summed}
    requests = pod_resources["requests"] = {
        **pod_resources.get("limits", {}),
        **summed,
        **pod_resources.get("requests", {}),
    }
    container_limits = [entry.get("resources", {}).get("limits", {}) for entry in items(spec, *CONTAINERS)]
    for name, amount in texts_of_pod(containers, "limits").items():
        if name in requests and all(name in limits for limits in container_limits):
            pod_resources.setdefault("limits", {}).setdefault(
                name, max(amount, requests[name], key=quantity.parse)
            )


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
    if account:  # serviceAccount is the deprecated name of serviceAccountName.
        spec["serviceAccountName"] = spec["serviceAccount"] = account
    for entry in items(spec, *CONTAINERS, "ephemeralContainers"):
        container.container(entry)
    for volume in items(spec, "volumes"):
        volumes.volume(volume)
