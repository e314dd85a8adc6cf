"""Reports what the kubelet itself has done, for its `/metrics` endpoint."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.eviction.manager import EvictionManager
from edgekube.agent.kubelet.pod.cgroups import PodCgroups
from edgekube.agent.kubelet.pod.timings import PodTimings
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.host.runtime.base import ContainerPhase
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import Histogram
from edgekube.lib.process.machine_memory import resident_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeletActivity:
    """Collects the counters and histograms of the kubelet's components.

    Args:
        workers: Returns the pod workers.
        agent_metrics: Returns the values of the metrics that the agent measures outside the kubelet, by name.
    """

    workers: Callable[[], Iterable[PodWorker]]
    timings: PodTimings
    containers: ContainerCache
    cgroups: PodCgroups
    evictor: EvictionManager
    agent_metrics: Callable[[], Mapping[str, float]]

    def collect(self) -> JsonObject:
        """Return the samples of each metric, by metric name and then by label value.

        A metric without a label has the single key "". A histogram is encoded as its bounds, counts and sum.
        """
        timings = self.timings
        runtime = timings.runtime
        active = [worker for worker in self.workers() if worker.active]
        phases = Counter(info.phase for info in self.containers.all())
        unlabeled = {
            "kubelet_running_pods": sum(worker.running for worker in self.workers()),
            "kubelet_active_pods": len(active),
            "kubelet_pod_start_duration_seconds": _encode(timings.starts),
            "kubelet_pleg_relist_duration_seconds": _encode(self.containers.list_durations),
            "kubelet_pleg_relist_interval_seconds": _encode(self.containers.list_intervals),
            "process_cpu_seconds_total": time.process_time(),
            "process_resident_memory_bytes": resident_bytes(),
            **self.agent_metrics(),
        }
        return {name: {"": value} for name, value in unlabeled.items()} | {
            "kubelet_running_containers": {phase.name.lower(): phases[phase] for phase in ContainerPhase},
            "kubelet_evictions": dict(self.evictor.evictions),
            "kubelet_pod_worker_duration_seconds": {"sync": _encode(timings.syncs)},
            "kubelet_cgroup_manager_duration_seconds": {"update": _encode(self.cgroups.write_durations)},
            "kubelet_runtime_operations_total": {
                name: sum(histogram.counts) for name, histogram in runtime.durations.items()
            },
            "kubelet_runtime_operations_errors_total": runtime.errors,
            "kubelet_runtime_operations_duration_seconds": _encode_all(runtime.durations),
            "storage_operation_errors_total": timings.storage.errors,
            "storage_operation_duration_seconds": _encode_all(timings.storage.durations),
            "volume_manager_total_volumes": {
                "desired_state_of_world": sum(len(worker.pod.spec.volumes) for worker in active),
                "actual_state_of_world": sum(
                    len(worker.pod.spec.volumes) for worker in self.workers() if worker.has_volumes
                ),
            },
        }


def _encode(histogram: Histogram) -> JsonObject:
    return {"bounds": histogram.bounds, "counts": histogram.counts, "sum": histogram.total}


def _encode_all(histograms: Mapping[str, Histogram]) -> JsonObject:
    return {name: _encode(histogram) for name, histogram in histograms.items()}
