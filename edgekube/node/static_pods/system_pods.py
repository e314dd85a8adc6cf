"""
Parts of the agent that are pods in other clusters, shown as mirror pods in kube-system.

People look for them there: `kubectl -n kube-system logs -l k8s-app=kube-dns`. State and log are the part's own.
"""

import asyncio
import contextlib
import logging
from hashlib import blake2b
from pathlib import Path

from edgekube import __version__
from edgekube.api.helpers.annotations import CONFIG_HASH_ANNOTATION
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.aio import RESTART_SECONDS, Loop
from edgekube.lib.clock import Clock, format_time
from edgekube.node.common.config import KubeletConfig
from edgekube.node.log.files import size_of
from edgekube.node.static_pods.source import MirrorReporter, StaticPods
from edgekube.node.status.network_state import NetworkState
from edgekube.runtime.cri_log import CriLogWriter

DNS = "kube-dns"
METRICS = "metrics-server"
LOGGERS = {DNS: "edgekube.proxy.dns", METRICS: "edgekube.node.status.stats"}
LOG_BYTES = 64 << 10
"""Size at which a part's log is turned over; it is in memory."""
STARTUP_SECONDS = 0.5
"""A part that has not failed by then is ready."""


def system_pod(part: str, node: str) -> core_v1.Pod:
    """Return the pod that shows a part of a node's agent."""
    name = f"{part}-{node}"
    uid = blake2b(f"{name} {__version__}".encode(), digest_size=16).hexdigest()
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name=name,
            namespace="kube-system",
            uid=uid,
            labels={"k8s-app": part},
            annotations={CONFIG_HASH_ANNOTATION: uid},
        ),
        spec=core_v1.PodSpec(
            containers=(core_v1.Container(name=part, image=f"edgekube:{__version__}"),),
            host_network=True,
            priority_class_name="system-node-critical",
            tolerations=(core_v1.Toleration(operator="Exists"),),
        ),
    )


class SystemPods:
    """Runs parts of the agent, and reports them."""

    def __init__(
        self,
        *,
        config: KubeletConfig,
        reporter: MirrorReporter,
        static: StaticPods,
        network: NetworkState,
        clock: Clock,
    ) -> None:
        self._reporter = reporter
        self._network = network
        self._clock = clock
        self._pods = {part: system_pod(part, config.node_name) for part in config.system_pods}
        self._logs: dict[Key, Path] = {}
        self._states: dict[str, tuple[int, str, str]] = {}
        """By part: restarts, since when it is as it is, and why it does not run."""
        for part, pod in self._pods.items():
            self._logs[key_of(pod)] = (config.run_dir or config.data_dir) / f"{part}.log"
            reporter.adopt(pod)
            static.show(pod)

    def log_of(self, pod: core_v1.Pod) -> Path | None:
        """Return the log of the part that a pod shows; None for other pods."""
        return self._logs.get(key_of(pod)) if CONFIG_HASH_ANNOTATION in pod.metadata.annotations else None

    async def run(self, part: str, loop: Loop) -> None:
        """Run a part until cancelled, again when it fails."""
        logger = logging.getLogger(LOGGERS[part])
        restarts = 0
        with contextlib.ExitStack() as stack:
            if part in self._pods:
                logger.addHandler(handler := _CriLogHandler(self._logs[key_of(self._pods[part])]))
                stack.callback(logger.removeHandler, handler)
            while True:
                ready = asyncio.get_running_loop().call_later(STARTUP_SECONDS, self._set, part, restarts, "")
                try:
                    return await loop()
                except Exception as error:
                    logger.exception("%s failed; starting it again in %.0f s", part, RESTART_SECONDS)
                    self._set(part, restarts, str(error) or type(error).__name__)
                finally:
                    ready.cancel()
                restarts += 1
                await asyncio.sleep(RESTART_SECONDS)

    def report(self) -> None:
        """Report all parts, with the node's present address."""
        for part, (restarts, since, failure) in self._states.items():
            pod = self._pods[part]
            status = _status(pod, self._network.node_ip, restarts=restarts, since=since, failure=failure)
            self._reporter.pod_status(key_of(pod), pod.metadata.uid, status)

    def _set(self, part: str, restarts: int, failure: str) -> None:
        if part in self._pods:
            self._states[part] = (restarts, format_time(self._clock()), failure)
            self.report()


def _status(pod: core_v1.Pod, address: str, *, restarts: int, since: str, failure: str) -> core_v1.PodStatus:
    (container,) = pod.spec.containers
    state = core_v1.ContainerState(running=core_v1.ContainerStateRunning(started_at=since))
    if failure:
        state = core_v1.ContainerState(
            waiting=core_v1.ContainerStateWaiting(reason="CrashLoopBackOff", message=failure)
        )
    verdicts = {"Initialized": True, "Ready": not failure, "ContainersReady": not failure}
    return core_v1.PodStatus(
        phase="Running",
        qos_class="BestEffort",
        start_time=since,
        host_ip=address,
        pod_ip=address,
        host_ips=(core_v1.HostIP(ip=address),),
        pod_ips=(core_v1.PodIP(ip=address),),
        conditions=tuple(
            core_v1.PodCondition(type=kind, status=str(value), last_transition_time=since)
            for kind, value in verdicts.items()
        ),
        container_statuses=(
            core_v1.ContainerStatus(
                name=container.name,
                image=container.image,
                image_id="",
                ready=not failure,
                started=not failure,
                restart_count=restarts,
                state=state,
            ),
        ),
    )


class _CriLogHandler(logging.Handler):
    """Writes records as a container's log."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    def emit(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(OSError):
            if size_of(self._path) > LOG_BYTES:
                self._path.replace(f"{self._path}.1")
            with contextlib.closing(CriLogWriter(self._path)) as writer:
                writer.write(
                    1,
                    f"[{record.levelname}] {self.format(record)}\n".encode(errors="replace"),
                    record.created,
                )
