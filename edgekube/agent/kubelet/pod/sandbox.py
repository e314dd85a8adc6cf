"""Sets up and removes a pod's sandbox, which is the network and volumes that its containers share."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass
from functools import partial

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_spec import has_loopback_host_port
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.containers.cgroup_cleanup import remove_cgroup
from edgekube.agent.kubelet.images.manager import NodeImages
from edgekube.agent.kubelet.pod.allocation import with_granted_resources
from edgekube.agent.kubelet.pod.cgroups import PodCgroups
from edgekube.agent.kubelet.pod.container_spec import pod_cgroup
from edgekube.agent.kubelet.pod.pod_devices import PodDevices
from edgekube.agent.kubelet.pod.size_limits import check_pod_size
from edgekube.agent.kubelet.pod.state import (
    AttachNetwork,
    DetachNetwork,
    Failure,
    FinishWorker,
    MakeVolumes,
    RemoveVolumes,
    WorkerState,
)
from edgekube.agent.kubelet.status.allocatable import NodeResources
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.volumes.etc import pod_hostname
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.projected import DEFAULT_EXPIRATION_SECONDS
from edgekube.agent.state.reporter import PodReporter, Reporter
from edgekube.api import quantity
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.network.base import UNLIMITED, Attachment, Bandwidth, NetworkError, PodNetwork
from edgekube.lib.aio import cancel_and_wait, wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.lib.errors import EdgekubeError, problem_reason_of
from edgekube.lib.tasks import gather, time_limit

HEAD_START_SECONDS = 0.03
"""The longest time for which network setup waits so that other work can use the event loop first.

The volumes and the container specification go first, because the runtime cannot begin without them.
"""
TOKEN_RETRY_SECONDS = 2.0
"""The timeout of a repeated token request, and the pause before the next one. The connection may be dead."""
INGRESS = "kubernetes.io/ingress-bandwidth"
EGRESS = "kubernetes.io/egress-bandwidth"
MIN_BITS_PER_SECOND = 1000
MAX_BITS_PER_SECOND = 10**15
"""The highest accepted limit. Both bounds come from Kubernetes' pkg/util/bandwidth."""
FAILURES = {
    "FailedCreatePodSandBox": ("Failed to create pod sandbox: ", "PodNetworkFailed"),
    "FailedPrepareDynamicResources": ("Failed to prepare dynamic resources: ", "DeviceSetupFailed"),
    "FailedMount": ("", "VolumeMountFailed"),
}
"""The start of the kubelet's message and the default problem reason, by the reason of the event."""


class SandboxFailures:
    """Records why a pod's network or volumes cannot be set up, and when to retry."""

    def __init__(self, worker_state: WorkerState, *, events: EventRecorder, clock: Clock) -> None:
        self._worker_state = worker_state
        self._events = events
        self._clock = clock
        self._backoff = Backoff[str](first=1.0, limit=120.0)

    def record(self, pod: core_v1.Pod, reason: str, *, error: Exception) -> Failure:
        """Store and return a failure to set up a pod's network or volumes.

        The failure is also recorded as a Warning event.

        Args:
            reason: The reason of the failure and its event, which is a key of `FAILURES`.
        """
        now = self._clock()
        prefix, default_cause = FAILURES[reason]
        message = f"{prefix}{error}"
        cause = problem_reason_of(error) or default_cause
        failure = Failure(
            reason=reason, message=message, at=now, retry_at=now + self._backoff.next("sandbox"), cause=cause
        )
        self._worker_state.sandbox = failure
        self._events.pod_event(pod, reason, message, warning=True)
        return failure

    def clear(self) -> None:
        """Clear the pod's last network or volume setup failure, and reset the retry backoff."""
        self._worker_state.sandbox = None
        self._backoff.forget("sandbox")


class PodTokens:
    """Requests the service account tokens for one pod's projected volumes."""

    def __init__(self, reporter: Reporter, is_server_starting: Callable[[], bool]) -> None:
        self._reporter = reporter
        self._is_server_starting = is_server_starting
        self._prefetched: dict[tuple[str, int], tuple[str, str]] = {}

    async def prefetch(self, pod: core_v1.Pod) -> None:
        """Request the pod's ServiceAccount tokens before its volumes need them.

        Errors are ignored, because `get` retries the request.
        """

        async def fetch(source: core_v1.ServiceAccountTokenProjection) -> None:
            seconds = source.expiration_seconds or DEFAULT_EXPIRATION_SECONDS
            with contextlib.suppress(EdgekubeError):
                self._prefetched[source.audience, seconds] = await self._request(
                    pod, source.audience, seconds
                )

        requests = [
            fetch(source.service_account_token)
            for volume in pod.spec.volumes
            if volume.projected is not None
            for source in volume.projected.sources
            if source.service_account_token is not None
        ]
        await gather(*requests)

    async def prefetch_again(self, pod: core_v1.Pod) -> bool:
        """Prefetch the pod's tokens before a container starts, and return whether one has arrived.

        A pod with its own ServiceAccount probably needs the API, so it waits for a server that is starting.
        """
        may_wait = (pod.spec.service_account_name or "default") != "default"
        while True:
            with contextlib.suppress(TimeoutError):
                async with time_limit(TOKEN_RETRY_SECONDS):
                    await self.prefetch(pod)
            if self._prefetched or not (may_wait and self._is_server_starting()):
                return bool(self._prefetched)
            await asyncio.sleep(TOKEN_RETRY_SECONDS)

    async def get(self, pod: core_v1.Pod, audience: str, seconds: int) -> tuple[str, str]:
        """Return a service account token and its expiration time. A prefetched token is used only once.

        Args:
            audience: The audience of the token.
            seconds: The requested lifetime of the token.

        Raises:
            EdgekubeError: The token request failed.
        """
        return self._prefetched.pop((audience, seconds), None) or await self._request(pod, audience, seconds)

    async def _request(self, pod: core_v1.Pod, audience: str, seconds: int) -> tuple[str, str]:
        account = Key(pod.metadata.namespace, pod.spec.service_account_name or "default")
        return await self._reporter.service_account_token(account, audience, seconds, pod)


class SandboxNetwork:
    """Attaches one pod to the pod network."""

    def __init__(
        self,
        worker_state: WorkerState,
        *,
        node_name: str,
        network: NetworkState,
        containers: ContainerCache,
        images: NodeImages,
        tokens: PodTokens,
        failures: SandboxFailures,
    ) -> None:
        self._worker_state = worker_state
        self._node_name = node_name
        self._network = network
        self._containers = containers
        self._images = images
        self._tokens = tokens
        self._failures = failures
        self._attaching: asyncio.Task[Attachment] | None = None
        self._has_tried = False
        self.may_attach = asyncio.Event()
        """Set by the worker when it is only waiting for the runtime, so that network setup can proceed."""

    @property
    def is_attaching(self) -> bool:
        """Whether the network is still being attached in the background.

        No container may start before `finish_attaching` returns, because network policies are not enforced
        yet.
        """
        return self._attaching is not None

    async def attach(self, pod: core_v1.Pod, _step: AttachNetwork) -> bool:
        """Create the pod's network namespace and assign its IP address. Return False if that failed."""
        network = self._network.pod_network
        if network is None:
            return False
        if too_many := check_pod_size(pod):
            self._failures.record(pod, "FailedCreatePodSandBox", error=NetworkError(too_many))
            return False
        try:
            self._worker_state.attachment, _ = await gather(
                self._start_attaching(network, pod), self._prefetch(pod)
            )
        except NetworkError as error:
            self._failures.record(pod, "FailedCreatePodSandBox", error=error)
            return False
        self._failures.clear()
        return True

    async def _start_attaching(self, network: PodNetwork, pod: core_v1.Pod) -> Attachment:
        """Attach the pod to the network, in the background if possible.

        A new pod's interface is normally set up while its first container is being created. If the pod has
        sysctls or bandwidth limits, the interface is set up first, because the kernel could reject those
        settings.
        """
        security = pod.spec.security_context
        uid = pod.metadata.uid
        bandwidth = bandwidth_of(pod)
        desired = {s.name.replace("/", "."): s.value for s in security.sysctls} if security else {}
        sysctls = {key: value for key, value in desired.items() if key.startswith("net.")}
        attach = partial(
            network.attach,
            uid,
            pod_hostname(pod, self._node_name),
            sysctls=sysctls,
            bandwidth=bandwidth,
            loopback=has_loopback_host_port(pod),
        )
        if self._has_tried or sysctls or bandwidth != UNLIMITED or self._containers.of_pod(uid):
            return await attach()
        self._has_tried = True
        reserved = await network.reserve(uid)
        self._attaching = asyncio.create_task(self._when_idle(attach), name="pod-attach")
        return reserved

    async def _when_idle(self, attach: Callable[[], Awaitable[Attachment]]) -> Attachment:
        await wait_for_event(self.may_attach, HEAD_START_SECONDS)
        return await attach()

    async def finish_attaching(self, pod: core_v1.Pod) -> None:
        """Wait until the pod's interface is ready. On failure, record that the pod has no network."""
        assert self._attaching is not None
        self.may_attach.set()
        task = self._attaching
        self._attaching = None
        self._worker_state.attachment = None
        try:
            self._worker_state.attachment = await task
        except NetworkError as error:
            self._failures.record(pod, "FailedCreatePodSandBox", error=error)

    async def close(self) -> None:
        """Cancel a background network setup when the worker stops. Its next run repeats the setup."""
        if (task := self._attaching) is not None:
            self._attaching = None
            self._worker_state.attachment = None
            await cancel_and_wait(task)

    async def _prefetch(self, pod: core_v1.Pod) -> None:
        """Prefetch the first container's image information and the pod's ServiceAccount tokens."""
        first = (*pod.spec.init_containers, *pod.spec.containers)[0]
        await gather(self._images.warm(first), self._tokens.prefetch(pod))


@dataclass(frozen=True, slots=True)
class SandboxVolumes:
    """Sets up one pod's resource claims and volumes."""

    worker_state: WorkerState
    _: KW_ONLY
    volumes: VolumeManager
    devices: PodDevices
    network: NetworkState
    resources: NodeResources
    containers: ContainerCache
    tokens: PodTokens
    failures: SandboxFailures

    async def make(self, pod: core_v1.Pod, _step: MakeVolumes) -> bool:
        """Create or update the pod's volumes. Return False if that failed."""
        worker_state = self.worker_state
        if not worker_state.volumes_ready and not await self._prepare_claims(pod):
            return False
        worker_state.volumes_stale = False
        worker_state.lacks_token = False
        try:
            worker_state.volumes_refresh_at = await self.volumes.make(
                with_granted_resources(pod, worker_state.granted),
                self.network.placement(
                    pod, worker_state.attachment, allocatable=self.resources.allocatable()
                ),
                partial(self._token, pod),
                resumed=bool(self.containers.of_pod(pod.metadata.uid)),
                is_refresh=worker_state.volumes_ready,
            )
        except (EdgekubeError, OSError) as error:
            worker_state.volumes_refresh_at = self.failures.record(pod, "FailedMount", error=error).retry_at
            return False
        worker_state.volumes_ready = True
        self.failures.clear()
        return True

    async def retry_tokens(self, pod: core_v1.Pod) -> None:
        """Replace placeholder tokens if the server responds now. Many programs read a token only once."""
        if self.worker_state.lacks_token and await self.tokens.prefetch_again(pod):
            await self.make(pod, MakeVolumes())

    async def _token(self, pod: core_v1.Pod, audience: str, seconds: int) -> tuple[str, str]:
        try:
            return await self.tokens.get(pod, audience, seconds)
        except EdgekubeError:
            self.worker_state.lacks_token = True
            raise

    async def verify(self, pod: core_v1.Pod) -> bool:
        """Return whether a container may start. If not, the pod waits for its volumes again."""
        try:
            await self.volumes.verify(pod)
        except (EdgekubeError, OSError) as error:
            self.worker_state.volumes_ready = False
            self.failures.record(pod, "FailedMount", error=error)
            return False
        return True

    async def _prepare_claims(self, pod: core_v1.Pod) -> bool:
        try:
            await self.devices.prepare_claims(pod)
        except EdgekubeError as error:
            self.failures.record(pod, "FailedPrepareDynamicResources", error=error)
            return False
        return True


@dataclass(frozen=True, slots=True)
class PodCleanup:
    """Removes the network, volumes and cgroup of one pod whose containers have exited."""

    worker_state: WorkerState
    _: KW_ONLY
    config: KubeletConfig
    network: NetworkState
    volumes: VolumeManager
    devices: PodDevices
    cgroups: PodCgroups
    reporter: PodReporter
    events: EventRecorder

    async def detach(self, pod: core_v1.Pod, _step: DetachNetwork) -> bool:
        """Detach the pod from the pod network.

        Raises:
            NetworkError: The pod's network cannot be removed.
        """
        network = self.network.pod_network
        assert network is not None, "the plan waits for the pod network"
        try:
            await network.detach(pod.metadata.uid)
        except NetworkError as error:
            self.events.pod_event(pod, "FailedKillPod", f"error killing pod: {error}", warning=True)
            raise
        self.worker_state.attachment = None
        self.worker_state.detached = True
        return True

    async def remove_volumes(self, pod: core_v1.Pod, step: RemoveVolumes) -> bool:
        """Unmount and delete the pod's volumes.

        Raises:
            EdgekubeError: A volume or resource claim cannot be released.
        """
        config = self.config
        try:
            await self.devices.unprepare_claims(pod)
            await self.volumes.remove(PodFolder.of(config.pods_dir, pod), everything=step.everything)
        except EdgekubeError as error:
            self.events.pod_event(pod, "FailedUnmount", str(error), warning=True)
            raise
        if step.everything:
            path = pod_cgroup(config, pod)
            remove_cgroup(config.cgroup_mount, path)
            self.cgroups.drop(pod.metadata.uid)
        self.worker_state.volumes_removed = True
        self.worker_state.volumes_refresh_at = math.inf
        return True

    async def finish(self, pod: core_v1.Pod, _step: FinishWorker) -> bool:
        """Report to the server that the node has finished cleaning up after a pod.

        Nothing is reported if the Pod object has already been deleted from the API.
        """
        if not self.worker_state.removed:
            self.reporter.pod_gone(key_of(pod), pod.metadata.uid)
        return True


def bandwidth_of(pod: core_v1.Pod) -> Bandwidth:
    """Return the pod's ingress and egress bandwidth limits.

    The annotations are kubernetes.io/ingress-bandwidth and kubernetes.io/egress-bandwidth.

    Raises:
        NetworkError: An annotation is malformed or out of range.
    """
    return Bandwidth(_rate(pod, INGRESS), _rate(pod, EGRESS))


def _rate(pod: core_v1.Pod, name: str) -> int:
    text = pod.metadata.annotations.get(name, "")
    # A pod on the host network has no interface of its own to limit.
    if not text or pod.spec.host_network:
        return 0
    try:
        rate = quantity.value(text)
    except quantity.InvalidQuantity as error:
        raise NetworkError(
            f"annotation {name}: {text!r} is not a valid quantity of bits per second"
        ) from error
    if not MIN_BITS_PER_SECOND <= rate <= MAX_BITS_PER_SECOND:
        raise NetworkError(
            f"annotation {name}: {text} is out of range. Use a value from 1k to 1P bits per second"
        )
    return rate
