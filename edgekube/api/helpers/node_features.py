"""Defines node declared features (KEP-5328), and detects the pods that require them.

Kubernetes requires that a node lists these features in its status before a pod can use them there.
"""

from edgekube.api.types import core_v1

RESTART_ALL_CONTAINERS = "RestartAllContainersOnContainerExits"
RESIZE_POD_LEVEL = "InPlacePodLevelResourcesVerticalScaling"
RESIZE_INIT_CONTAINERS = "InPlacePodVerticalScalingInitContainers"
DECLARED_FEATURES = (RESIZE_POD_LEVEL, RESIZE_INIT_CONTAINERS, RESTART_ALL_CONTAINERS)
"""The features that this version of the agent supports, in sorted order."""


def restarts_all_containers(spec: core_v1.PodSpec) -> bool:
    """Return whether any container has a RestartAllContainers restart rule (KEP-5532)."""
    return any(
        rule.action == "RestartAllContainers"
        for container in (*spec.init_containers, *spec.containers)
        for rule in container.restart_policy_rules
    )
