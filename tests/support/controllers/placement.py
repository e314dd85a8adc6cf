"""Builds the scheduler's view of a cluster without running a scheduler."""

from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.placement import Placement

ALLOCATABLE = {"pods": "110", "memory": "1Gi"}


def placement_of(nodes, pods=()):
    cache = SchedulerCache()
    for node in nodes:
        cache.set_node(node)
    for pod in pods:
        cache.set_pod(pod)
    return Placement(cache.snapshot())
