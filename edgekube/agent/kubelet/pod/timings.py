"""Records the durations and failures of the pod workers' steps, under the kubelet's operation names."""

from collections.abc import Awaitable, Callable, Mapping

from edgekube.agent.kubelet.common.durations import BUCKETS, Operations, timed
from edgekube.agent.kubelet.pod.state import (
    AttachNetwork,
    CreateContainer,
    DetachNetwork,
    EnsureImage,
    MakeVolumes,
    RemoveContainer,
    RemoveVolumes,
    ResizeContainer,
    RunContainer,
    Step,
    StopContainers,
)
from edgekube.lib.metrics import Histogram

RUNTIME_OPERATIONS: Mapping[type, str] = {
    AttachNetwork: "run_podsandbox",
    EnsureImage: "pull_image",
    CreateContainer: "create_container",
    RunContainer: "start_container",
    ResizeContainer: "update_container",
    StopContainers: "stop_container",
    RemoveContainer: "remove_container",
    DetachNetwork: "stop_podsandbox",
}
STORAGE_OPERATIONS: Mapping[type, str] = {MakeVolumes: "volume_mount", RemoveVolumes: "volume_unmount"}


class PodTimings:
    """The measurements that all pod workers of a node share."""

    def __init__(self) -> None:
        self.runtime = Operations(RUNTIME_OPERATIONS.values())
        self.storage = Operations(STORAGE_OPERATIONS.values())
        self.syncs = Histogram(BUCKETS)
        """The duration of each reconciliation of a pod."""
        self.starts = Histogram(BUCKETS)
        """The time from the arrival of each pod until its phase became Running."""

    async def measure(self, step: Step, perform: Callable[[], Awaitable[bool]]) -> bool:
        """Perform a step and return its result. It counts as failed if it returns False or raises."""
        kind = type(step)
        name = RUNTIME_OPERATIONS.get(kind) or STORAGE_OPERATIONS.get(kind)
        if name is None:
            return await perform()
        operations = self.runtime if kind in RUNTIME_OPERATIONS else self.storage
        try:
            with timed(operations.durations[name]):
                succeeded = await perform()
        except Exception:
            operations.errors[name] += 1
            raise
        operations.errors[name] += not succeeded
        return succeeded
