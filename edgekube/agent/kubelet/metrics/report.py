"""Builds the report from which one of the kubelet's metrics pages is rendered.

A report is a summary in the format of `/stats/summary`. Each page adds the fields that it needs.

| Page | Additional fields |
|---|---|
| `stats/summary` | `volume` and `ephemeral-storage` of pods, and `rootfs` of containers |
| `metrics` | `volume` of pods, and `kubelet` of the node |
| `metrics/cadvisor` | `cadvisor` of the node, and `cadvisor` and `disks` of containers |
| `metrics/probes` | `probes` of pods |
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.gate_names import is_gate_pod
from edgekube.agent.kubelet.common.pod_spec import container_named
from edgekube.agent.kubelet.metrics import containers
from edgekube.agent.kubelet.metrics.activity import KubeletActivity
from edgekube.agent.kubelet.metrics.storage import StorageMeter
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.status.stats import Measurement, SummaryBuilder
from edgekube.api.errors import ServiceUnavailable
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.base import BoardFacts
from edgekube.host.runtime.base import ContainerInfo, ContainerStats
from edgekube.lib.clock import Clock, format_micro_time, format_time
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import gather

Pods = Mapping[str, JsonObject]
"""The entries of a report's `pods` section, by pod UID."""


class MetricsReporter:
    """Builds reports from the latest periodic measurement, so that a request costs no runtime calls.

    Args:
        latest: Returns the latest measurement, or None before the first one.
        workers: The pod workers, by pod UID.
    """

    def __init__(
        self,
        *,
        config: KubeletConfig,
        facts: BoardFacts,
        latest: Callable[[], Measurement | None],
        summaries: SummaryBuilder,
        workers: Mapping[str, PodWorker],
        storage: StorageMeter,
        activity: KubeletActivity,
        clock: Clock,
    ) -> None:
        self._config = config
        self._facts = facts
        self._latest = latest
        self._summaries = summaries
        self._workers = workers
        self._storage = storage
        self._activity = activity
        self._clock = clock
        self._pages: Mapping[str, Callable[[JsonObject, Pods, Measurement], Awaitable[None]]] = {
            "stats/summary": self._add_storage,
            "metrics": self._add_activity,
            "metrics/cadvisor": self._add_cadvisor,
            "metrics/probes": self._add_probes,
        }

    async def report(self, page: str) -> JsonObject:
        """Return the report for a page, such as `metrics/cadvisor`.

        Raises:
            ServiceUnavailable: The node has not measured its resource usage yet.
            ContainerRuntimeError: A runtime request failed.
        """
        latest = self._latest()
        if latest is None:
            raise ServiceUnavailable(f"node {self._config.node_name} has not measured its resource usage yet")
        node = dict(latest.node)
        running = await self._summaries.pods(latest.infos, latest.used, latest.rates, now=latest.at)
        # Pods without a running container are included. A full volume often makes its container crash.
        pods = {
            uid: _without_usage(worker.pod)
            for uid, worker in self._workers.items()
            if worker.active and not is_gate_pod(uid)
        }
        pods |= {pod["podRef"]["uid"]: pod for pod in running}
        for container, _, usage in _containers_of(pods, latest):
            container["memory"] |= containers.memory_details(usage)
        for pod in running:
            for name in ("rssBytes", "pageFaults", "majorPageFaults"):
                pod["memory"][name] = sum(each["memory"].get(name, 0) for each in pod["containers"])
        if (extend := self._pages.get(page)) is not None:
            await extend(node, pods, latest)
        return {"node": node, "pods": list(pods.values())}

    def _with_volumes(self, pods: Pods) -> list[core_v1.Pod]:
        return [worker.pod for uid, worker in self._workers.items() if uid in pods and worker.has_volumes]

    async def _add_claims(self, pods: Pods) -> None:
        mounted = self._with_volumes(pods)
        time = format_time(self._clock())
        for pod, claims in zip(mounted, await gather(*map(self._storage.claims, mounted)), strict=True):
            pods[pod.metadata.uid]["volume"] = [{"time": time, **claim} for claim in claims]

    async def _add_storage(self, node: JsonObject, pods: Pods, _latest: Measurement) -> None:
        await self._add_claims(pods)
        disk = {name: node["fs"][name] for name in ("time", "capacityBytes", "availableBytes")}
        for uid, usage in (await self._storage.ephemeral(self._with_volumes(pods))).items():
            if (pod := pods.get(uid)) is None:
                continue
            pod.setdefault("volume", []).extend(
                {"name": name, **disk, "usedBytes": size} for name, size in usage.volumes.items() if name
            )
            sizes = {name: container.disk for name, container in usage.containers.items()}
            pod["ephemeral-storage"] = {**disk, "usedBytes": sum((*usage.volumes.values(), *sizes.values()))}
            for container in pod["containers"]:
                container["rootfs"] = {**disk, "usedBytes": sizes.get(container["name"], 0)}

    async def _add_activity(self, node: JsonObject, pods: Pods, _latest: Measurement) -> None:
        await self._add_claims(pods)
        node["kubelet"] = {"version": self._config.kubelet_version, "metrics": self._activity.collect()}

    async def _add_probes(self, _node: JsonObject, pods: Pods, _latest: Measurement) -> None:
        for uid, worker in self._workers.items():
            if uid in pods:
                pods[uid]["probes"] = [
                    {"container": container, "type": kind.title, "result": result, "count": count}
                    for (container, kind, result), count in worker.probe_results.items()
                ]

    async def _add_cadvisor(self, node: JsonObject, pods: Pods, latest: Measurement) -> None:
        node["cadvisor"] = {"cpus": self._facts.cpus, "memoryBytes": self._facts.memory}
        disks = await asyncio.to_thread(lambda: containers.DiskNames(self._config.data_dir.stat().st_dev))
        for container, info, usage in _containers_of(pods, latest):
            container["containerID"] = f"{info.runtime}://{info.id}"
            container["image"] = info.labels.get(container_labels.IMAGE, info.image)
            container["cadvisor"] = containers.cadvisor_details(usage, self._resources(info))
            container["disks"] = containers.disk_details(disks.by_path(usage.disks))
        for uid, pod in pods.items():
            if "network" in pod and (traffic := await self._summaries.traffic(uid)) is not None:
                pod["network"] |= {
                    # These counters are read now. Prometheus rejects a new value with an old timestamp.
                    "time": format_micro_time(self._clock()),
                    "rxBytes": traffic.received_bytes,
                    "txBytes": traffic.sent_bytes,
                    "rxPackets": traffic.received_packets,
                    "txPackets": traffic.sent_packets,
                    "rxDropped": traffic.receive_drops,
                    "txDropped": traffic.send_drops,
                    "rxErrors": traffic.receive_errors,
                    "txErrors": traffic.send_errors,
                }

    def _resources(self, info: ContainerInfo) -> core_v1.ResourceRequirements | None:
        """Return the requests and limits that the node has granted to a container."""
        worker = self._workers.get(info.labels.get(container_labels.POD_UID, ""))
        name = info.labels.get(container_labels.CONTAINER_NAME, "")
        if worker is None or (container := container_named(worker.pod, name)) is None:
            return None
        return worker.state.granted.get(name, container.resources)


def _without_usage(pod: core_v1.Pod) -> JsonObject:
    meta = pod.metadata
    return {"podRef": {"name": meta.name, "namespace": meta.namespace, "uid": meta.uid}, "containers": []}


def _containers_of(pods: Pods, latest: Measurement) -> list[tuple[JsonObject, ContainerInfo, ContainerStats]]:
    """Pair each container's entry in a report with its measurement."""
    infos = {
        (info.labels.get(container_labels.POD_UID), info.labels.get(container_labels.CONTAINER_NAME)): info
        for info in latest.infos
    }
    return [
        (container, info, latest.used[info.id])
        for uid, pod in pods.items()
        for container in pod["containers"]
        if (info := infos.get((uid, container["name"]))) is not None
    ]
