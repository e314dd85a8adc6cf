"""Declared features (KEP-5328): what a node's agent can do that older ones cannot, and which pods need it."""

from edgekube.api.types import core_v1

RESTART_ALL_CONTAINERS = "RestartAllContainersOnContainerExits"
RESIZE_POD_LEVEL = "InPlacePodLevelResourcesVerticalScaling"
RESIZE_INIT_CONTAINERS = "InPlacePodVerticalScalingInitContainers"
DECLARED_FEATURES = (RESIZE_POD_LEVEL, RESIZE_INIT_CONTAINERS, RESTART_ALL_CONTAINERS)
"""Of this version's agent, sorted."""


def restarts_all_containers(spec: core_v1.PodSpec) -> bool:
    """Tell whether a pod has a rule RestartAllContainers (KEP-5532)."""
    return any(
        rule.action == "RestartAllContainers"
        for container in (*spec.init_containers, *spec.containers)
        for rule in container.restart_policy_rules
    )
