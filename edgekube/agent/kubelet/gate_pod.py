"""Runs one short pod, to prove that a changed node can still start pods.

It is a static pod without a manifest or a mirror pod. Only the agent's memory records it, so its remains are
orphans after a crash. The node may have no registry, so the image is generated. It contains only symbolic
links into /usr, which is mounted from the host. The agent imports this module only when a change is on trial.
"""

import asyncio
import secrets
import tempfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.gate_names import GATE_IMAGE, GATE_NAME, GATE_UID_PREFIX
from edgekube.agent.kubelet.pod.state import WorkerState
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.pod_workers import PodWorkers
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.api.helpers.annotations import CONFIG_SOURCE_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import ContainerRuntimeError, ImageManager
from edgekube.host.runtime.image_archive import ArchiveEntry, write_archive
from edgekube.lib.architecture import goarch
from edgekube.lib.problems import Problem, ProblemError
from edgekube.lib.tasks import time_limit

POLL_SECONDS = 0.2
NETWORK_SECONDS = 10.0
CLEANUP_SECONDS = 5.0
NOBODY = 65534
NO_NETWORK = Problem(reason="PodNetworkPending", message="The agent has not set up the pod network yet.")


@dataclass(frozen=True, slots=True, kw_only=True)
class GatePod:
    """Runs the pod through an ordinary pod worker."""

    config: KubeletConfig
    images: ImageManager
    network: NetworkState
    pod_workers: PodWorkers
    workers: Mapping[str, PodWorker]
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def run(self) -> str:
        """Run the pod and remove it. Return "" on success, and otherwise the cause of the failure.

        The caller must set a time limit.

        Raises:
            ContainerRuntimeError: The runtime could not load the image.
            ProblemError: There is no pod network. A node that has lost its state needs the server for that.
        """
        try:
            async with time_limit(NETWORK_SECONDS):
                await _until(lambda: self.network.pod_network)
        except TimeoutError:
            raise ProblemError(NO_NETWORK) from None
        async with self._lock:
            await self.pod_workers.started.wait()
            pod = _new_pod(self.config.node_name)
            self.pod_workers.static_changed(None, pod)
            worker = self.workers.get(pod.metadata.uid)
            if worker is None:
                return "the machine is shutting down"
            try:
                # The pod exists first, because garbage collection removes this image unless a pod needs it.
                worker.suspend(0, holder=GATE_NAME)
                await self._load_image()
                worker.resume(GATE_NAME)
                await _until(lambda: worker.state.final or _failure(worker.state))
                return _failure(worker.state)
            finally:
                await self._remove(worker)

    async def _load_image(self) -> None:
        links = {name: ArchiveEntry(link=f"usr/{name}") for name in ("lib", "lib64")}
        with tempfile.TemporaryDirectory(prefix=GATE_NAME, dir=self.config.run_dir) as folder:
            archive = Path(folder, "image.tar")
            await asyncio.to_thread(write_archive, archive, GATE_IMAGE, files=links, architecture=goarch())
            await self.images.load(archive)

    async def _remove(self, worker: PodWorker) -> None:
        """Remove the pod and its image. The worker and garbage collection finish a slow removal."""
        self.pod_workers.static_changed(worker.pod, None)
        with suppress(TimeoutError, ContainerRuntimeError):
            async with time_limit(CLEANUP_SECONDS):
                await _until(lambda: worker.has_exited)
                await self.images.remove(GATE_IMAGE)


def _new_pod(node: str) -> core_v1.Pod:
    """Return the pod. Its UID is new, because the kubelet remembers the results of earlier pods."""
    container = {
        "name": "gate",
        "image": GATE_IMAGE,
        "imagePullPolicy": "Never",
        # `timeout 0` only starts a child process. On cgroup v2, a single process runs under any PID limit.
        "command": ["/usr/bin/timeout", "0", "/usr/bin/true"],
        "securityContext": {"runAsUser": NOBODY, "runAsGroup": NOBODY, "allowPrivilegeEscalation": False},
        "volumeMounts": [
            {"name": "usr", "mountPath": "/usr", "readOnly": True},
            {"name": "projected", "mountPath": "/projected"},
        ],
    }
    # Almost every pod has a projected volume for its token.
    source = {"downwardAPI": {"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}}
    spec = {
        "nodeName": node,
        "restartPolicy": "Never",
        "enableServiceLinks": False,
        "containers": [container],
        "volumes": [
            {"name": "usr", "hostPath": {"path": "/usr"}},
            {"name": "projected", "projected": {"sources": [source]}},
        ],
    }
    metadata = {
        "name": GATE_NAME,
        "namespace": "kube-system",
        "uid": GATE_UID_PREFIX + secrets.token_hex(14),
        "annotations": {CONFIG_SOURCE_ANNOTATION: "file"},
    }
    return msgspec.convert({"metadata": metadata, "spec": spec}, core_v1.Pod)


def _failure(state: WorkerState) -> str:
    """Return why the pod has failed or cannot start, or ""."""
    if failure := state.termination or state.sandbox or next(iter(state.failures.values()), None):
        return failure.message or failure.reason
    if state.unhandled_error:
        return state.unhandled_error
    if state.status is None or state.status.phase != "Failed":
        return ""
    for container in state.status.container_statuses:
        if container.state and (ended := container.state.terminated):
            return ended.message or f"it exited with the code {ended.exit_code}"
    return "the pod has failed"


async def _until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 - runs only during a trial
        await asyncio.sleep(POLL_SECONDS)
