"""The interface between the kubelet and the rest of the agent. The module `assembly` creates the kubelet.

`Kubelet.run` runs until it is canceled. The containers keep running after that, and the agent adopts them
when it starts again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from edgekube.agent.kubelet import shutdown
from edgekube.agent.kubelet.admission.admitter import PodAdmission
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.devices.manager import DeviceManager, PrepareClaimed
from edgekube.agent.kubelet.offline import boot_order
from edgekube.agent.kubelet.offline.fencing import FenceDependencies
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.pod_workers import PodWorkers
from edgekube.agent.kubelet.static_pods.source import StaticPods
from edgekube.agent.kubelet.static_pods.system_pods import SystemPods
from edgekube.agent.kubelet.status.budget import BudgetMeter, BytesBeyondLan
from edgekube.agent.kubelet.status.hardware import HardwareState, HardwareStatus
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.status.node_status import NodeConditions
from edgekube.agent.kubelet.volumes.etc_files import EtcFiles, HostFiles
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerInfo
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Component, supervise
from edgekube.protocol.base import StreamHandler

if TYPE_CHECKING:
    from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures


@dataclass(frozen=True, slots=True, kw_only=True)
class KubeletHooks:
    """Optional features that the agent adds to the kubelet. By default, all of them are disabled."""

    fence: FenceDependencies | None = None
    """Enforces `edgekube.io/when-offline: stop`."""
    services_ready: asyncio.Event | None = None
    """Set when Services are reachable. After a boot, pods wait for this event before they start."""
    offline_run: Callable[[core_v1.Pod], core_v1.Pod | None] = lambda _pod: None
    """Takes a Job's pod and returns the pod that already did its work while the node was offline, or None."""
    on_summary: Callable[[Mapping[str, Any]], None] = lambda _summary: None
    """Receives the node's part of each stats summary, even if the summary is not sent."""
    on_log_dropped: Callable[[ContainerInfo], None] = lambda _container: None
    """Receives each container whose oldest log file was deleted by rotation."""
    bytes_beyond_lan: BytesBeyondLan | None = None
    """Excludes LAN traffic from the data budget."""
    prepare_claimed: PrepareClaimed | None = None
    """Prepares the board's own devices for resource claims."""
    agent_metrics: Callable[[], Mapping[str, float]] = dict
    """Returns the values of the `/metrics` page that the agent measures outside the kubelet, by name."""
    is_clock_trusted: Callable[[], bool] = lambda: True
    """Returns whether the wall clock is reliable enough to open the maintenance window of an update."""
    reaches_server: Callable[[], Awaitable[bool]] = lambda: asyncio.sleep(0, result=True)
    """Returns whether the server responds to a request. The trial of an update requires that."""
    is_server_starting: Callable[[], bool] = lambda: False
    """Returns whether the server is booting together with this node. That lasts for a limited time."""
    is_in_sync: Callable[[], bool] = lambda: True
    """Returns whether the node is connected and has the server's newest objects."""
    volume_features: "Callable[[Freezer, BudgetMeter], VolumeFeatures] | None" = None
    """Creates the standby and backup features. It is called when the node gets its first local volume."""
    problems: Problems = field(default_factory=Problems)
    """Receives the lasting problems and the repairs of the kubelet's components."""


class Kubelet:
    """Runs all pods on this node, and receives the facts that the agent observes outside the kubelet.

    Attributes:
        workers: A live view of the pod workers, by pod UID.
        stream_handler: The handler for exec, attach, logs and port-forward streams.
        annotate: Sets an annotation of the Node, given its name and value.
        run_gate_pod: Proves that the node can start a pod. See `GatePod.run`.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        loops: Sequence[Component],
        workers: Mapping[str, PodWorker],
        stream_handler: StreamHandler,
        annotate: Callable[[str, str], None],
        run_gate_pod: Callable[[], Awaitable[str]],
        events: EventRecorder,
        budget: BudgetMeter,
        devices: DeviceManager,
        system_pods: SystemPods,
        pod_workers: PodWorkers,
        static: StaticPods,
        admission: PodAdmission,
        status_checkpoint: StatusCheckpoint,
        network: NetworkState,
        etc_files: EtcFiles,
        hardware: HardwareState,
        conditions: NodeConditions,
        status_changed: asyncio.Event,
    ) -> None:
        self._loops = loops
        self.workers = workers
        self.stream_handler = stream_handler
        self.annotate = annotate
        self.run_gate_pod = run_gate_pod
        self.events = events
        self.budget = budget
        self.devices = devices
        self.system_pods = system_pods
        self._pod_workers = pod_workers
        self._static = static
        self._admission = admission
        self._status_checkpoint = status_checkpoint
        self._network = network
        self._etc_files = etc_files
        self._hardware = hardware
        self._conditions = conditions
        self._status_changed = status_changed

    async def run(self) -> None:
        """Run the kubelet until the task is canceled."""
        await supervise(*self._loops)

    async def wait_for_apps(self) -> None:
        """Wait for a limited time until the pods have started, so that other work does not delay them."""
        await boot_order.wait_for_apps(self.workers.values(), (self._static.loaded, self._pod_workers.loaded))

    def set_hardware(self, status: HardwareStatus) -> None:
        """Update the health and device status of the node's hardware."""
        self._hardware.update(status)

    def set_node_ip(self, address: str, other: str) -> None:
        """Change the node's IP addresses, and update the hostIP of its pods.

        Args:
            address: The new primary address.
            other: The address in the other IP family, or "" if there is none.
        """
        self._network.set_addresses(address, other)
        self.system_pods.report()
        self._status_changed.set()
        for worker in self.workers.values():
            worker.wake()

    def set_host_files(self, files: HostFiles) -> None:
        """Pass a change of the node's resolv.conf or hosts file on to its running pods."""
        pods = [worker.pod for worker in self.workers.values() if not worker.settled]
        for pod in self._etc_files.set_host_files(files, pods):
            # The worker writes the files again, and reports the error if it lasts.
            self.workers[pod.metadata.uid].sources_changed()

    def set_problems(self, problems: Sequence[Problem]) -> None:
        """Report the agent's current problems as node conditions."""
        self._conditions.set_problems(problems)
        self._status_changed.set()

    def set_subnets(self, subnets: list[str], routers: list[str]) -> None:
        """Report the subnets in which this node can announce load balancer addresses, and their routers."""
        if (subnets, routers) != (self._network.subnets, self._network.routers):
            self._network.routers = routers
            self._network.subnets = subnets
            self._status_changed.set()

    def set_network_problem(self, problem: str) -> None:
        """Report why other nodes cannot reach this node's pods, as a node condition.

        An empty string clears the problem.
        """
        self._network.set_problem(problem)
        self._status_changed.set()

    async def shut_down(self, *, grace: float, critical: float) -> None:
        """Terminate all pods because the machine is shutting down.

        Args:
            grace: The total time available, in seconds.
            critical: The final part of `grace` that is reserved for critical pods, in seconds.
        """
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._admission.close(shutdown.REFUSED)
        self._conditions.set_not_ready(shutdown.NOT_READY_MESSAGE)
        self._status_changed.set()
        workers = tuple(self.workers.values())
        await shutdown.shut_down_pods(workers, grace=grace, critical=min(critical, grace))
        for pod in self._static:
            # Static pods must start again after the next boot.
            self._status_checkpoint.forget(pod.metadata.uid)

    async def suspend(self, *, grace: float) -> None:
        """Stop all containers within `grace` seconds because the machine is shutting down.

        The pods resume after the next boot.
        """
        grace = await shutdown.wait_for_workers(self._static.loaded, grace=grace)
        self._pod_workers.close()
        self._conditions.set_not_ready(shutdown.NOT_READY_MESSAGE)
        self._status_changed.set()
        await shutdown.suspend_pods(tuple(self.workers.values()), grace=grace)
