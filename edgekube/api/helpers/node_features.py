"""Defines node declared features (KEP-5328), and detects the pods that require them.

A node declares a feature in its status if its agent supports the feature and older agent versions do not.
"""

from edgekube.api.edge.local_volumes import LOCAL_VOLUMES_FEATURE
from edgekube.api.types import core_v1

RESTART_ALL_CONTAINERS = "RestartAllContainersOnContainerExits"
RESIZE_POD_LEVEL = "InPlacePodLevelResourcesVerticalScaling"
RESIZE_INIT_CONTAINERS = "InPlacePodVerticalScalingInitContainers"
DOWNLOAD_FIRST = "EdgekubeDownloadFirst"
"""The agent downloads the images of a `PodUpdate`, which `edgekube.api.edge.pod_rollouts` defines."""
LOCAL_SWITCH = "EdgekubeLocalSwitch"
"""The agent runs a pod that has a `Replacement` on trial, and can return to its predecessor."""
IN_PLACE_SWITCH = "EdgekubeInPlaceSwitch"
"""The agent runs the images of an `InPlaceUpdate` on trial, and can return to the previous images."""
DECLARED_FEATURES = (
    DOWNLOAD_FIRST,
    IN_PLACE_SWITCH,
    LOCAL_SWITCH,
    LOCAL_VOLUMES_FEATURE,
    RESIZE_POD_LEVEL,
    RESIZE_INIT_CONTAINERS,
    RESTART_ALL_CONTAINERS,
)
"""The features that this version of the agent supports, in sorted order."""


def restarts_all_containers(spec: core_v1.PodSpec) -> bool:
    """Return whether any container has a RestartAllContainers restart rule (KEP-5532)."""
    return any(
        rule.action == "RestartAllContainers"
        for container in (*spec.init_containers, *spec.containers)
        for rule in container.restart_policy_rules
    )
