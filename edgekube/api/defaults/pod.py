"""Defaults of Pods and pod templates."""

from edgekube.api.defaults import container, volumes
from edgekube.api.defaults.fill import Tree, fill, fill_empty, items
from edgekube.api.pod_resources import texts_of_pod

CONTAINERS = ("containers", "initContainers")
_SPEC = {"dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler"}


def pod(tree: Tree) -> None:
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


def pod_level_requests(spec: Tree) -> None:
    """Give a pod with limits of its own requests: those of its containers together, else the limits (KEP-2837)."""
    if limits := spec.get("resources", {}).get("limits"):
        summed = texts_of_pod({name: spec.get(name) for name in CONTAINERS}, "requests")
        summed = {name: summed[name] for name in ("cpu", "memory") if name in summed}
        spec["resources"]["requests"] = {**limits, **summed, **spec["resources"].get("requests", {})}


def template(tree: Tree) -> None:
    """Set the defaults of a PodTemplateSpec."""
    tree.setdefault("metadata", {})
    pod_spec(tree.setdefault("spec", {}))


def pod_spec(spec: Tree) -> None:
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
