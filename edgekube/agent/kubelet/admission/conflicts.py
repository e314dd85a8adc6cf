"""Finds the running pod that an admitted pod must wait for, because they share a volume or a host port.

The scheduler keeps such pods apart only while the server knows both. After a restore or a forced deletion, a
node can receive the new pod while the old one is still stopping.
"""

from collections.abc import Mapping

from edgekube.agent.kubelet.admission.checks import host_ports, shares_host_port
from edgekube.agent.kubelet.common.container_labels import pod_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.helpers.pod_references import has_volume_claims, pod_claims
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerPhase


def has_conflict(
    pod: core_v1.Pod, *, workers: Mapping[str, PodWorker], containers: ContainerCache, cache: ClusterCache
) -> bool:
    """Return whether another pod must stop before `pod` may start. A pod that already runs never waits."""
    if not (has_volume_claims(pod) or host_ports(pod)):
        return False
    own = containers.of_pod(pod.metadata.uid)
    if any(info.phase is ContainerPhase.RUNNING for info in own):
        return False
    running = (
        pod_of(info.labels).metadata for info in containers.all() if info.phase is ContainerPhase.RUNNING
    )
    for other in running:
        if (worker := workers.get(other.uid)) is not None:
            if _must_wait_for(pod, worker, cache=cache):
                return True
        elif not own and other.namespace == pod.metadata.namespace and cache.pods.synced.is_set():
            # The spec of an orphan is unknown. The orphan cleaner stops it once the pods are synced.
            return True
    return False


def _must_wait_for(pod: core_v1.Pod, other: PodWorker, *, cache: ClusterCache) -> bool:
    shared = dict(pod_claims(pod)).keys() & dict(pod_claims(other.pod)).keys()
    if other.state.removed or other.state.termination is not None:
        return bool(shared) or shares_host_port(pod, [other.pod])
    claims = filter(None, map(cache.claims.get, shared))
    return any("ReadWriteOncePod" in claim.spec.access_modes for claim in claims)
