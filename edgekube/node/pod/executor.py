"""Doing what a plan says, one step at a time. Each step may be repeated; each says whether to go on."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.architecture import architecture_mismatch
from edgekube.lib.backoff import Backoff
from edgekube.node.container_labels import CONTAINER_NAME, IMAGE, POD_RESTARTS, RESOURCES, attempt_of
from edgekube.node.env.environment import ConfigError
from edgekube.node.kubelet_context import KubeletContext
from edgekube.node.log.files import remove_logs
from edgekube.node.log.pod_logs import link_container_log
from edgekube.node.node_images import ImageUnavailable, logins_for
from edgekube.node.pod import backoff
from edgekube.node.pod.allocation import with_granted_resources
from edgekube.node.pod.container_spec import container_spec
from edgekube.node.pod.container_stopper import ContainerStopper
from edgekube.node.pod.hooks import run_hook
from edgekube.node.pod.resizer import Resizer
from edgekube.node.pod.sandbox import PodSandbox
from edgekube.node.pod.spec import container_named, full_name, grace_of, target_of
from edgekube.node.pod.state import (
    AttachNetwork,
    ContainerToStop,
    CreateContainer,
    DetachNetwork,
    EnsureImage,
    Failure,
    FinishWorker,
    GrantResources,
    MakeVolumes,
    RemoveContainer,
    RemoveVolumes,
    ResizeContainer,
    RunContainer,
    Step,
    StopContainers,
    WorkerState,
)
from edgekube.node.pod_folder import PodFolder
from edgekube.node.volumes.image import images_of
from edgekube.runtime.base import (
    ContainerInfo,
    ContainerPhase,
    ContainerRuntimeError,
    ImageInfo,
    RuntimeHandlerNotFound,
    RuntimeUnavailable,
    StartInterrupted,
)

IMAGE_REASONS = ("ErrImage", "InvalidImageName")


class PodExecutor:
    """The hands of one pod's worker. Failures go into `memory`; only RuntimeUnavailable is raised."""

    def __init__(self, context: KubeletContext, memory: WorkerState) -> None:
        self._context, self._memory = context, memory
        self._resizer = Resizer(context, memory)
        self._images: dict[str, ImageInfo] = {}
        self._volume_image_ids: dict[str, dict[str, str]] = {}
        """For each container, the IDs that the references of its image volumes were resolved to."""
        self._remake = Backoff[str](first=10.0, limit=300.0)
        self._endings = ContainerStopper(context, memory)
        self.sandbox = sandbox = PodSandbox(context, memory)
        self._table: dict[type, Callable[[core_v1.Pod, Any], Awaitable[bool]]] = {
            AttachNetwork: sandbox.attach,
            MakeVolumes: sandbox.make_volumes,
            EnsureImage: self._image,
            CreateContainer: self._create,
            RunContainer: self._run,
            StopContainers: self._endings.stop,
            GrantResources: self._resizer.grant,
            ResizeContainer: self._resizer.resize,
            RemoveContainer: self._remove,
            DetachNetwork: sandbox.detach,
            RemoveVolumes: sandbox.remove_volumes,
            FinishWorker: self._finish,
        }

    @property
    def hurry(self) -> asyncio.Event:
        """Set it when the grace period of a stop that is under way was cut short."""
        return self._endings.hurry

    async def perform(self, pod: core_v1.Pod, step: Step) -> bool:
        """Do one step; False when what follows it makes no sense now."""
        if not isinstance(step, CreateContainer | RunContainer):
            return await self._table[type(step)](pod, step)
        with self._context.containers.changing(pod.metadata.uid):
            return await self._table[type(step)](pod, step)

    async def _finish(self, pod: core_v1.Pod, _step: FinishWorker) -> bool:
        meta = pod.metadata
        if not self._memory.removed:
            self._context.reporter.pod_gone(Key(meta.namespace, meta.name), meta.uid)
        return True

    async def _image(self, pod: core_v1.Pod, step: EnsureImage) -> bool:
        container = _named(pod, step.container)
        known = (
            self._context.cache.secrets.get(Key(pod.metadata.namespace, reference.name))
            for reference in pod.spec.image_pull_secrets
        )
        secrets = [secret for secret in known if secret is not None]

        def tell(reason: str, message: str) -> None:
            self._context.event(pod, reason, message, container=container.name)

        volume_image_ids = self._volume_image_ids.setdefault(container.name, {})
        try:
            for wanted in images_of(pod, container):
                image = wanted.image
                info = await self._context.images.ensure(
                    wanted, logins_for(image, secrets), tell, namespace=pod.metadata.namespace
                )
                volume_image_ids[image] = info.id
            image = container.image
            before = {
                info.image_id for info in self._context.containers.of_pod(pod.metadata.uid)
                if info.labels.get(CONTAINER_NAME) == container.name and info.labels.get(IMAGE) == image
            }  # fmt: skip
            info = await self._context.images.ensure(
                container, logins_for(image, secrets), tell, before=before, namespace=pod.metadata.namespace
            )
        except ImageUnavailable as error:
            hint = (
                ". Import the image on the node with: sudo edgekube image import FILE"
                if image.startswith("localhost/")
                else ""
            )
            pulling = ("Failed", f'Failed to pull image "{image}": {error}{hint}')
            reason, text = {
                "ErrImageNeverPull": ("ErrImageNeverPull", str(error)), "InvalidImageName": ("InspectFailed", str(error)),
            }.get(error.reason, pulling)  # fmt: skip
            self._context.event(pod, reason, text, warning=True, container=container.name)
            self._not_made(pod, container.name, error.reason, str(error), delay=error.retry_after)
            return False
        # It is started all the same: the node may emulate that processor, and images are labelled wrongly.
        if mismatch := architecture_mismatch(info.architecture, self._context.facts.architecture):
            text = f'Image "{image}" {mismatch}'
            self._context.event(
                pod, "ImageArchitectureMismatch", text, warning=True, container=container.name
            )
        self._images[container.name] = info
        return True

    async def _create(self, pod: core_v1.Pod, step: CreateContainer) -> bool:
        host, memory = self._context, self._memory
        pod = with_granted_resources(pod, memory.granted)
        container = _named(pod, step.container)
        before = self._newest(pod, step.container)
        try:
            image = self._images.pop(step.container, None) or await host.runtime.images.inspect(
                container.image
            )
            spec = await container_spec(
                host,
                pod,
                container,
                attempt=step.attempt,
                image=image,
                memory=memory,
                pid_of=self._processes(pod, container.name),
            )
            # The runtime's tag may point to another image than the one that this pod was given access to.
            ids = self._volume_image_ids.get(container.name, {})
            mounts = (
                replace(mount, source=ids.get(mount.source, mount.source)) if mount.image else mount
                for mount in spec.mounts
            )
            spec = replace(spec, mounts=tuple(mounts))
            if step.pod_restarts:
                spec = replace(spec, labels={**spec.labels, POD_RESTARTS: str(step.pod_restarts)})
            self._resizer.fit(pod)
            self.sandbox.may_attach.set()
            identity = await host.runtime.containers.create(spec)
        except RuntimeUnavailable:
            raise
        except RuntimeHandlerNotFound as error:
            text = f"Failed to create pod sandbox: failed to get sandbox runtime: {error}"
            self._failed(container.name, "ContainerCreating", text, delay=self._remake.next(container.name))
            host.event(pod, "FailedCreatePodSandBox", text, warning=True)
            return False
        except (ConfigError, ContainerRuntimeError, OSError) as error:
            config = isinstance(error, ConfigError)
            reason = "CreateContainerConfigError" if config else "CreateContainerError"
            self._not_made(pod, container.name, reason, str(error), delay=self._remake.next(container.name))
            return False
        if host.config.pod_logs_dir:
            link_container_log(host.config.pod_logs_dir, pod, container_id=identity, file=spec.log_path)
        memory.failures.pop(container.name, None)
        self._remake.forget(container.name)
        memory.attempts[container.name] = step.attempt
        if before is not None:
            is_same = all(before.labels.get(label) == spec.labels.get(label) for label in (IMAGE, RESOURCES))
            known = memory.restarts.get(container.name) if is_same else None
            memory.restarts[container.name] = backoff.after_restart(
                known, _ended_at(before, memory), now=host.clock()
            )
        host.event(pod, "Created", "Container created", container=container.name)
        # To ask the runtime would only delay the start, after which it is asked.
        host.containers.made(
            ContainerInfo(
                id=identity,
                name=spec.name,
                image=spec.image,
                image_id=image.id,
                phase=ContainerPhase.CREATED,
                labels=spec.labels,
                created_at=host.clock(),
            )
        )
        return True

    def _not_made(self, pod: core_v1.Pod, name: str, reason: str, message: str, *, delay: float) -> None:
        self._failed(name, reason, message, delay=delay)
        text = f"Error: {reason if reason.startswith(IMAGE_REASONS) else message}"
        self._context.event(pod, "Failed", text, warning=True, container=name)

    def _failed(self, name: str, reason: str, message: str, *, delay: float) -> None:
        """Remember why a container is not made, and when to try again."""
        now = self._context.clock()
        known = self._memory.failures.get(name)
        self._memory.failures[name] = Failure(
            reason=reason,
            message=message,
            at=now,
            retry_at=now + delay,
            count=known.count + 1 if known else 1,
        )

    async def _run(self, pod: core_v1.Pod, step: RunContainer) -> bool:
        host = self._context
        try:
            await host.runtime.containers.start(step.id)
        except RuntimeUnavailable:
            raise
        except StartInterrupted:
            # It never ran: the same attempt is made once more, and nothing counts as a restart.
            await host.runtime.containers.remove(step.id)
            self._memory.attempts.pop(step.container, None)
            await host.containers.refresh(step.id)
            return False
        except ContainerRuntimeError as error:
            now = host.clock()
            self._memory.start_errors[step.id] = Failure(
                reason="RunContainerError", message=str(error), at=now, retry_at=now
            )
            host.event(pod, "Failed", f"Error: {error}", warning=True, container=step.container)
            await host.containers.refresh(step.id)
            return False
        host.event(pod, "Started", "Container started", container=step.container)
        await host.containers.refresh(step.id)
        container = _named(pod, step.container)
        if container.lifecycle is not None and container.lifecycle.post_start is not None:
            await self._post_start(pod, container, step.id, container.lifecycle.post_start)
        return True

    async def _post_start(
        self, pod: core_v1.Pod, container: core_v1.Container, identity: str, hook: core_v1.LifecycleHandler
    ) -> None:
        answer = await run_hook(
            hook, self._endings.target(container, identity), self._context.runtime.sessions
        )
        if not answer.success:
            self._context.event(
                pod, "FailedPostStartHook", f"PostStartHook failed: {answer.output}", warning=True, container=container.name
            )  # fmt: skip
            await self._endings.stop_one(
                pod,
                ContainerToStop(container.name, identity, grace_of(pod), "FailedPostStartHook", replace=True),
            )

    async def _remove(self, pod: core_v1.Pod, step: RemoveContainer) -> bool:
        info = next((i for i in self._context.containers.of_pod(pod.metadata.uid) if i.id == step.id), None)
        await self._context.runtime.containers.remove(step.id)
        await self._context.containers.refresh(step.id)
        for remembered in (
            self._memory.messages,
            self._memory.start_errors,
            self._memory.health,
            self._memory.applied,
        ):
            remembered.pop(step.id, None)
        self._memory.replace.discard(step.id)
        if info is not None and step.log:
            folder = PodFolder.of(self._context.config.pods_dir, pod)
            name, attempt = info.labels.get(CONTAINER_NAME, ""), attempt_of(info.labels)
            await remove_logs(folder.log(name, attempt))
            folder.termination(name, attempt).unlink(missing_ok=True)
        return True

    def _newest(self, pod: core_v1.Pod, name: str) -> ContainerInfo | None:
        infos = [
            i
            for i in self._context.containers.of_pod(pod.metadata.uid)
            if i.labels.get(CONTAINER_NAME) == name
        ]
        return max(infos, key=lambda info: attempt_of(info.labels), default=None)

    def _processes(self, pod: core_v1.Pod, name: str) -> str:
        """Return whose PID namespace a container joins: a container's id, "host", "" none; raises ConfigError."""
        if pod.spec.host_pid:
            return "host"
        running = [
            i for i in self._context.containers.of_pod(pod.metadata.uid) if i.phase is ContainerPhase.RUNNING
        ]
        if pod.spec.share_process_namespace:
            return min(running, key=lambda info: info.started_at).id if running else ""
        target = target_of(pod, name)
        if not target:
            return ""
        found = next((info for info in running if info.labels.get(CONTAINER_NAME) == target), None)
        if found is None:
            raise ConfigError(f"unable to find target container {target}")
        return found.id


def _named(pod: core_v1.Pod, name: str) -> core_v1.Container:
    container = container_named(pod, name)
    assert container is not None, f"{full_name(pod)} has no container {name}"
    return container


def _ended_at(info: ContainerInfo, memory: WorkerState) -> float:
    error = memory.start_errors.get(info.id)
    return error.at if error is not None else info.finished_at
