"""A pod's sandbox: the network and the volumes that its containers share."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from functools import partial

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.aio import drop
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.network.base import UNLIMITED, Attachment, NetworkError, PodNetwork
from edgekube.node.cgroups import remove_cgroup
from edgekube.node.container_claims import reserved_claims
from edgekube.node.kubelet_context import KubeletContext
from edgekube.node.pod.allocation import with_granted_resources
from edgekube.node.pod.bandwidth import bandwidth_of
from edgekube.node.pod.container_spec import pod_cgroup
from edgekube.node.pod.size import excess
from edgekube.node.pod.spec import has_loopback_host_port
from edgekube.node.pod.state import (
    AttachNetwork,
    DetachNetwork,
    Failure,
    MakeVolumes,
    RemoveVolumes,
    WorkerState,
)
from edgekube.node.pod_folder import PodFolder
from edgekube.node.volumes.etc import pod_hostname
from edgekube.node.volumes.projected import DEFAULT_EXPIRATION

HEAD_START_SECONDS = 0.03
"""How long attaching leaves the event loop to volumes and the container's specification, which the runtime waits for."""


class PodSandbox:
    """The steps of one pod's plan that make and remove its sandbox; each says whether to go on."""

    def __init__(self, context: KubeletContext, memory: WorkerState) -> None:
        self._context, self._memory = context, memory
        self._tokens: dict[tuple[str, int], tuple[str, str]] = {}
        """By audience and seconds: token and expiry, asked for ahead of time and used once."""
        self._backoff = Backoff[str](first=1.0, limit=120.0)
        self._attaching: asyncio.Task[Attachment] | None = None
        self._has_tried = False
        self.may_attach = asyncio.Event()
        """Set it when the agent has nothing to do for the pod but to wait."""

    @property
    def is_attaching(self) -> bool:
        """Whether `finish_attaching` is due: before it no container may start, for policies are not in force."""
        return self._attaching is not None

    async def attach(self, pod: core_v1.Pod, _step: AttachNetwork) -> bool:
        """Give the pod its network namespace and address."""
        network = self._context.network
        if network is None:
            return False
        if too_many := excess(pod):
            self._failed(pod, "FailedCreatePodSandBox", f"Failed to create pod sandbox: {too_many}")
            return False
        try:
            self._memory.attachment, _ = await asyncio.gather(self._begin(network, pod), self._warm(pod))
        except NetworkError as error:
            self._failed(pod, "FailedCreatePodSandBox", f"Failed to create pod sandbox: {error}")
            return False
        self._made()
        return True

    async def _begin(self, network: PodNetwork, pod: core_v1.Pod) -> Attachment:
        """Attach; a new pod that asks for nothing a kernel may refuse gets its interface while its container is created."""
        security, uid, bandwidth = pod.spec.security_context, pod.metadata.uid, bandwidth_of(pod)
        desired = {s.name.replace("/", "."): s.value for s in security.sysctls} if security else {}
        sysctls = {key: value for key, value in desired.items() if key.startswith("net.")}
        attach = partial(
            network.attach, uid, pod_hostname(pod, self._context.config.node_name), sysctls=sysctls,
            bandwidth=bandwidth, loopback=has_loopback_host_port(pod),
        )  # fmt: skip
        if self._has_tried or sysctls or bandwidth != UNLIMITED or self._context.containers.of_pod(uid):
            return await attach()
        self._has_tried = True
        reserved = await network.reserve(uid)
        self._attaching = asyncio.create_task(self._when_idle(attach), name="pod-attach")
        return reserved

    async def _when_idle(self, attach: Callable[[], Awaitable[Attachment]]) -> Attachment:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HEAD_START_SECONDS):
                await self.may_attach.wait()
        return await attach()

    async def finish_attaching(self, pod: core_v1.Pod) -> None:
        """Wait for the pod's interface; if that fails, the pod has no network, and its plan says so."""
        assert self._attaching is not None
        self.may_attach.set()
        task, self._attaching, self._memory.attachment = self._attaching, None, None
        try:
            self._memory.attachment = await task
        except NetworkError as error:
            self._failed(pod, "FailedCreatePodSandBox", f"Failed to create pod sandbox: {error}")

    async def close(self) -> None:
        """Give up attaching: the agent ends."""
        if self._attaching is not None:
            await drop(self._attaching)

    async def _warm(self, pod: core_v1.Pod) -> None:
        """Ask meanwhile for what the next steps will want: tokens, and the first container's image."""
        account = Key(pod.metadata.namespace, pod.spec.service_account_name or "default")

        async def ask(source: core_v1.ServiceAccountTokenProjection) -> None:
            seconds = source.expiration_seconds or DEFAULT_EXPIRATION
            with contextlib.suppress(EdgekubeError):
                self._tokens[source.audience, seconds] = await self._context.reporter.service_account_token(
                    account, source.audience, seconds, pod
                )

        wanted = [
            ask(source.service_account_token)
            for volume in pod.spec.volumes
            if volume.projected is not None
            for source in volume.projected.sources
            if source.service_account_token is not None
        ]
        first = (*pod.spec.init_containers, *pod.spec.containers)[0]
        await asyncio.gather(self._context.images.warm(first), *wanted)

    async def make_volumes(self, pod: core_v1.Pod, _step: MakeVolumes) -> bool:
        """Make the pod's volumes, or bring them up to date."""
        memory, host = self._memory, self._context
        if not memory.volumes_ready and not await self._prepare_claims(pod):
            return False
        memory.volumes_stale = False
        attachment = memory.attachment
        address = host.config.node_ip if attachment is None else attachment.address

        async def token(audience: str, seconds: int) -> tuple[str, str]:
            if (asked := self._tokens.pop((audience, seconds), None)) is not None:
                return asked
            account = Key(pod.metadata.namespace, pod.spec.service_account_name or "default")
            return await host.reporter.service_account_token(account, audience, seconds, pod)

        try:
            memory.volumes_refresh_at = await host.volumes.make(
                with_granted_resources(pod, memory.granted),
                host.place(address, attachment),
                token,
                resumed=bool(host.containers.of_pod(pod.metadata.uid)),
            )
        except (EdgekubeError, OSError) as error:
            self._failed(pod, "FailedMount", str(error))
            assert memory.sandbox is not None
            memory.volumes_refresh_at = memory.sandbox.retry_at
            return False
        memory.volumes_ready = True
        self._made()
        return True

    async def _prepare_claims(self, pod: core_v1.Pod) -> bool:
        host = self._context
        try:
            claims = reserved_claims(pod, host.cache.resource_claims)
            await host.plugins.dra.prepare(pod.metadata.uid, claims.values(), boot_id=host.facts.boot_id)
        except EdgekubeError as error:
            self._failed(
                pod, "FailedPrepareDynamicResources", f"Failed to prepare dynamic resources: {error}"
            )
            return False
        return True

    def _made(self) -> None:
        self._memory.sandbox = None
        self._backoff.forget("sandbox")

    def _failed(self, pod: core_v1.Pod, reason: str, message: str) -> None:
        now = self._context.clock()
        delay = self._backoff.next("sandbox")
        self._memory.sandbox = Failure(reason=reason, message=message, at=now, retry_at=now + delay)
        self._context.event(pod, reason, message, warning=True)

    async def detach(self, pod: core_v1.Pod, _step: DetachNetwork) -> bool:
        """Take the pod's network away; raises NetworkError."""
        network = self._context.network
        if network is not None:
            try:
                await network.detach(pod.metadata.uid)
            except NetworkError as error:
                self._context.event(pod, "FailedKillPod", f"error killing pod: {error}", warning=True)
                raise
        self._memory.attachment = None
        self._memory.detached = True
        return True

    async def remove_volumes(self, pod: core_v1.Pod, step: RemoveVolumes) -> bool:
        """Unmount and delete the pod's volumes; raises EdgekubeError."""
        config = self._context.config
        try:
            await self._context.plugins.dra.unprepare(pod.metadata.uid)
            await self._context.volumes.remove(PodFolder.of(config.pods_dir, pod), everything=step.everything)
        except EdgekubeError as error:
            self._context.event(pod, "FailedUnmount", str(error), warning=True)
            raise
        if step.everything:
            path = pod_cgroup(config, pod)
            remove_cgroup(config.cgroup_mount, path)
            self._context.cgroups.drop(pod.metadata.uid, path)
        self._memory.volumes_removed = True
        self._memory.volumes_refresh_at = math.inf
        return True
