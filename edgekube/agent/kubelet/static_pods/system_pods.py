"""Shows the agent's components, such as DNS, as mirror pods in kube-system.

In other Kubernetes distributions these components are pods, so users expect to find them, for example with
`kubectl -n kube-system logs -l k8s-app=kube-dns`. Each mirror pod shows the real state and log of its
component.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from hashlib import blake2b
from pathlib import Path

from edgekube import __version__
from edgekube.agent.kubelet.log.files import size_of
from edgekube.agent.kubelet.static_pods.source import MirrorReporter, StaticPods
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.volumes.kubelet_layout import create_pod_directory
from edgekube.api.helpers.annotations import CONFIG_HASH_ANNOTATION
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.cri_log import CriLogWriter
from edgekube.lib.aio import Loop
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.errors import leaf_exceptions
from edgekube.lib.problems import EXPECTED

DNS = "kube-dns"
METRICS = "metrics-server"
LOGGERS = {DNS: "edgekube.agent.network.dns", METRICS: "edgekube.agent.kubelet.status.stats"}
MAX_LOG_BYTES = 64 << 10
"""The size at which a component's log is rotated. It is small because the log is stored in memory."""
STARTUP_SECONDS = 0.5
"""A component is considered ready if it has not failed within this time."""


def system_pod(component: str, node: str) -> core_v1.Pod:
    """Return the pod that represents an agent component on a node."""
    name = f"{component}-{node}"
    uid = blake2b(f"{name} {__version__}".encode(), digest_size=16).hexdigest()
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            name=name,
            namespace="kube-system",
            uid=uid,
            labels={"k8s-app": component},
            annotations={CONFIG_HASH_ANNOTATION: uid},
        ),
        spec=core_v1.PodSpec(
            containers=(core_v1.Container(name=component, image=f"edgekube:{__version__}"),),
            host_network=True,
            priority_class_name="system-node-critical",
            tolerations=(core_v1.Toleration(operator="Exists"),),
        ),
    )


class SystemPods:
    """Runs the agent's components, such as DNS, and reports each one's status as a mirror pod."""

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
        self._pods = {component: system_pod(component, config.node_name) for component in config.system_pods}
        self._starts = Counter[str]()
        self._logs: dict[Key, Path] = {}
        self._states: dict[str, tuple[int, str, str]] = {}
        """For each component: its restart count, the time of its last state change, and its error or ""."""
        for component, pod in self._pods.items():
            self._logs[key_of(pod)] = (config.run_dir or config.data_dir) / f"{component}.log"
            if config.root_dir is not None:
                create_pod_directory(config.root_dir, pod.metadata.uid)
            reporter.adopt(pod)
            static.add_mirror_only_pod(pod)

    def log_of(self, pod: core_v1.Pod) -> Path | None:
        """Return the log file of the agent component, such as DNS, that a mirror pod represents.

        Return None for any other pod.
        """
        return self._logs.get(key_of(pod)) if CONFIG_HASH_ANNOTATION in pod.metadata.annotations else None

    async def run(self, component: str, loop: Loop) -> None:
        """Run an agent component's loop once. The supervisor calls this method again after a failure."""
        logger = logging.getLogger(LOGGERS[component])
        restarts = self._starts[component]
        self._starts[component] += 1
        with contextlib.ExitStack() as stack:
            if component in self._pods:
                logger.addHandler(handler := _CriLogHandler(self._logs[key_of(self._pods[component])]))
                stack.callback(logger.removeHandler, handler)
            ready = asyncio.get_running_loop().call_later(STARTUP_SECONDS, self._set, component, restarts, "")
            stack.callback(ready.cancel)
            try:
                await loop()
            except Exception as error:
                cause = next(leaf_exceptions(error))
                logger.warning("%s failed: %r", component, cause, extra=EXPECTED)
                self._set(component, restarts, str(cause) or type(cause).__name__)
                raise

    def report(self) -> None:
        """Report the status of each agent component's mirror pod, with the node's current IP address."""
        for component, (restarts, since, failure) in self._states.items():
            pod = self._pods[component]
            status = _status(pod, self._network.node_ip, restarts=restarts, since=since, failure=failure)
            self._reporter.pod_status(key_of(pod), pod.metadata.uid, status)

    def _set(self, component: str, restarts: int, failure: str) -> None:
        if component in self._pods:
            self._states[component] = (restarts, format_time(self._clock()), failure)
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
    """Writes log records to a file in the CRI container log format."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    def emit(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(OSError):
            if size_of(self._path) > MAX_LOG_BYTES:
                self._path.replace(f"{self._path}.1")
            with contextlib.closing(CriLogWriter(self._path)) as writer:
                writer.write(
                    1,
                    f"[{record.levelname}] {self.format(record)}\n".encode(errors="replace"),
                    record.created,
                )
