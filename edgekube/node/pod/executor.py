"""Doing what a plan says, one step at a time. Each step may be repeated; each says whether to go on."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.control.object_cache import ObjectCache
from edgekube.lib.architecture import architecture_mismatch
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.node.common.container_labels import CONTAINER_NAME, IMAGE, POD_RESTARTS, RESOURCES, attempt_of
from edgekube.node.common.event_recorder import EventRecorder
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.common.pod_spec import container_named, full_name, grace_of, target_of
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.env.environment import ConfigError
from edgekube.node.images.manager import ImageUnavailable, NodeImages, logins_for
from edgekube.node.log.files import remove_logs
from edgekube.node.pod import backoff
from edgekube.node.pod.allocation import with_granted_resources
from edgekube.node.pod.container_spec import ContainerSpecBuilder
from edgekube.node.pod.container_stopper import ContainerStopper
from edgekube.node.pod.hooks import run_hook
from edgekube.node.pod.resizer import Resizer
from edgekube.node.pod.sandbox import PodCleanup, SandboxNetwork, SandboxVolumes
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
from edgekube.node.volumes.image import images_of
from edgekube.runtime.base import (
    ContainerInfo,
    ContainerManager,
    ContainerPhase,
    ContainerRuntime,
    ContainerRuntimeError,
    ImageInfo,
    ImageManager,
    RuntimeHandlerNotFound,
    RuntimeUnavailable,
    StartInterrupted,
)

IMAGE_REASONS = ("ErrImage", "InvalidImageName")


class ContainerFailures:
    """Records why the containers of one pod cannot be created, and when to retry."""

    def __init__(self, memory: WorkerState, *, events: EventRecorder, clock: Clock) -> None:
        self._memory = memory
        self._events = events
        self._clock = clock

    def report(self, pod: core_v1.Pod, name: str, *, reason: str, message: str, delay: float) -> None:
        """Store a failure as `store` does, and also record it as an event."""
        self.store(name, reason=reason, message=message, delay=delay)
        text = f"Error: {reason if reason.startswith(IMAGE_REASONS) else message}"
        self._events.pod_event(pod, "Failed", text, warning=True, container=name)

    def store(self, name: str, *, reason: str, message: str, delay: float) -> None:
        """Store why the named container cannot be created. The next attempt is in `delay` seconds."""
        now = self._clock()
        known = self._memory.failures.get(name)
        self._memory.failures[name] = Failure(
            reason=reason,
            message=message,
            at=now,
            retry_at=now + delay,
            count=known.count + 1 if known else 1,
        )


class PodImages:
    """Makes the images of one pod available, and remembers which images its references resolved to."""

    def __init__(
        self,
        *,
        images: NodeImages,
        runtime: ImageManager,
        secrets: ObjectCache[core_v1.Secret],
        containers: ContainerCache,
        architecture: str,
        failures: ContainerFailures,
        events: EventRecorder,
    ) -> None:
        self._images = images
        self._runtime = runtime
        self._secrets = secrets
        self._containers = containers
        self._architecture = architecture
        self._failures = failures
        self._events = events
        self._ensured: dict[str, ImageInfo] = {}
        self._volume_image_ids: dict[str, dict[str, str]] = {}

    async def ensure(self, pod: core_v1.Pod, step: EnsureImage) -> bool:
        """Make the images of a container and its image volumes available. Return False if that failed."""
        container = _named(pod, step.container)
        known = (
            self._secrets.get(Key(pod.metadata.namespace, reference.name))
            for reference in pod.spec.image_pull_secrets
        )
        secrets = [secret for secret in known if secret is not None]

        def tell(reason: str, message: str) -> None:
            self._events.pod_event(pod, reason, message, container=container.name)

        volume_image_ids = self._volume_image_ids.setdefault(container.name, {})
        try:
            for wanted in images_of(pod, container):
                image = wanted.image
                info = await self._images.ensure(
                    wanted, logins_for(image, secrets), tell, namespace=pod.metadata.namespace
                )
                volume_image_ids[image] = info.id
            image = container.image
            before = {
                info.image_id
                for info in self._containers.of_pod(pod.metadata.uid)
                if info.labels.get(CONTAINER_NAME) == container.name and info.labels.get(IMAGE) == image
            }
            info = await self._images.ensure(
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
                "ErrImageNeverPull": ("ErrImageNeverPull", str(error)),
                "InvalidImageName": ("InspectFailed", str(error)),
            }.get(error.reason, pulling)
            self._events.pod_event(pod, reason, text, warning=True, container=container.name)
            self._failures.report(
                pod, container.name, reason=error.reason, message=str(error), delay=error.retry_after
            )
            return False
        # It is started all the same: the node may emulate that processor, and images are labelled wrongly.
        if mismatch := architecture_mismatch(info.architecture, self._architecture):
            text = f'Image "{image}" {mismatch}'
            self._events.pod_event(
                pod, "ImageArchitectureMismatch", text, warning=True, container=container.name
            )
        self._ensured[container.name] = info
        return True

    async def take(self, container: core_v1.Container) -> ImageInfo:
        """Return the image that `ensure` just found, or else look it up. Raises ContainerRuntimeError."""
        return self._ensured.pop(container.name, None) or await self._runtime.inspect(container.image)

    def volume_image_ids(self, container: core_v1.Container) -> Mapping[str, str]:
        """Return the image IDs of a container's image volumes, keyed by image reference."""
        return self._volume_image_ids.get(container.name, {})


class ContainerCreator:
    """Creates the containers of one pod. It calls `before_create(pod)` just before each request to the runtime."""

    def __init__(
        self,
        memory: WorkerState,
        *,
        runtime: ContainerManager,
        containers: ContainerCache,
        specs: ContainerSpecBuilder,
        images: PodImages,
        failures: ContainerFailures,
        before_create: Callable[[core_v1.Pod], None],
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self._memory = memory
        self._runtime = runtime
        self._containers = containers
        self._specs = specs
        self._images = images
        self._failures = failures
        self._before_create = before_create
        self._events = events
        self._clock = clock
        self._remake = Backoff[str](first=10.0, limit=300.0)

    async def create(self, pod: core_v1.Pod, step: CreateContainer) -> bool:
        """Create a container. Return False if that failed."""
        memory = self._memory
        pod = with_granted_resources(pod, memory.granted)
        container = _named(pod, step.container)
        before = self._newest(pod, step.container)
        try:
            image = await self._images.take(container)
            spec = await self._specs.build(
                pod,
                container,
                attempt=step.attempt,
                image=image,
                memory=memory,
                pid_of=self._processes(pod, container.name),
            )
            # The runtime's tag may point to another image than the one that this pod was given access to.
            ids = self._images.volume_image_ids(container)
            mounts = (
                replace(mount, source=ids.get(mount.source, mount.source)) if mount.image else mount
                for mount in spec.mounts
            )
            spec = replace(spec, mounts=tuple(mounts))
            if step.pod_restarts:
                spec = replace(spec, labels={**spec.labels, POD_RESTARTS: str(step.pod_restarts)})
            self._before_create(pod)
            identity = await self._runtime.create(spec)
        except RuntimeUnavailable:
            raise
        except RuntimeHandlerNotFound as error:
            text = f"Failed to create pod sandbox: failed to get sandbox runtime: {error}"
            self._failures.store(
                container.name,
                reason="ContainerCreating",
                message=text,
                delay=self._remake.next(container.name),
            )
            self._events.pod_event(pod, "FailedCreatePodSandBox", text, warning=True)
            return False
        except (ConfigError, ContainerRuntimeError, OSError) as error:
            config = isinstance(error, ConfigError)
            reason = "CreateContainerConfigError" if config else "CreateContainerError"
            self._failures.report(
                pod,
                container.name,
                reason=reason,
                message=str(error),
                delay=self._remake.next(container.name),
            )
            return False
        self._specs.link_log(pod, spec, container_id=identity)
        memory.failures.pop(container.name, None)
        self._remake.forget(container.name)
        memory.attempts[container.name] = step.attempt
        if before is not None:
            is_same = all(before.labels.get(label) == spec.labels.get(label) for label in (IMAGE, RESOURCES))
            known = memory.restarts.get(container.name) if is_same else None
            memory.restarts[container.name] = backoff.after_restart(
                known, _ended_at(before, memory), now=self._clock()
            )
        self._events.pod_event(pod, "Created", "Container created", container=container.name)
        # To ask the runtime would only delay the start, after which it is asked.
        self._containers.made(
            ContainerInfo(
                id=identity,
                name=spec.name,
                image=spec.image,
                image_id=image.id,
                phase=ContainerPhase.CREATED,
                labels=spec.labels,
                created_at=self._clock(),
            )
        )
        return True

    def _newest(self, pod: core_v1.Pod, name: str) -> ContainerInfo | None:
        infos = [i for i in self._containers.of_pod(pod.metadata.uid) if i.labels.get(CONTAINER_NAME) == name]
        return max(infos, key=lambda info: attempt_of(info.labels), default=None)

    def _processes(self, pod: core_v1.Pod, name: str) -> str:
        """Return whose PID namespace a container joins: a container's id, "host", "" none; raises ConfigError."""
        if pod.spec.host_pid:
            return "host"
        running = [i for i in self._containers.of_pod(pod.metadata.uid) if i.phase is ContainerPhase.RUNNING]
        if pod.spec.share_process_namespace:
            return min(running, key=lambda info: info.started_at).id if running else ""
        target = target_of(pod, name)
        if not target:
            return ""
        found = next((info for info in running if info.labels.get(CONTAINER_NAME) == target), None)
        if found is None:
            raise ConfigError(f"unable to find target container {target}")
        return found.id


class ContainerRunner:
    """Starts and removes the containers of one pod."""

    def __init__(
        self,
        memory: WorkerState,
        *,
        runtime: ContainerRuntime,
        containers: ContainerCache,
        stopper: ContainerStopper,
        pods_dir: Path,
        events: EventRecorder,
        clock: Clock,
    ) -> None:
        self._memory = memory
        self._runtime = runtime
        self._containers = containers
        self._stopper = stopper
        self._pods_dir = pods_dir
        self._events = events
        self._clock = clock

    async def run(self, pod: core_v1.Pod, step: RunContainer) -> bool:
        """Start a container and run its postStart hook. Return False if it did not start."""
        try:
            await self._runtime.containers.start(step.id)
        except RuntimeUnavailable:
            raise
        except StartInterrupted:
            # It never ran: the same attempt is made once more, and nothing counts as a restart.
            await self._runtime.containers.remove(step.id)
            self._memory.attempts.pop(step.container, None)
            await self._containers.refresh(step.id)
            return False
        except ContainerRuntimeError as error:
            now = self._clock()
            self._memory.start_errors[step.id] = Failure(
                reason="RunContainerError", message=str(error), at=now, retry_at=now
            )
            self._events.pod_event(pod, "Failed", f"Error: {error}", warning=True, container=step.container)
            await self._containers.refresh(step.id)
            return False
        self._events.pod_event(pod, "Started", "Container started", container=step.container)
        await self._containers.refresh(step.id)
        container = _named(pod, step.container)
        if container.lifecycle is not None and container.lifecycle.post_start is not None:
            await self._post_start(pod, container, step.id, container.lifecycle.post_start)
        return True

    async def _post_start(
        self, pod: core_v1.Pod, container: core_v1.Container, identity: str, hook: core_v1.LifecycleHandler
    ) -> None:
        answer = await run_hook(hook, self._stopper.target(container, identity), self._runtime.sessions)
        if not answer.success:
            self._events.pod_event(
                pod,
                "FailedPostStartHook",
                f"PostStartHook failed: {answer.output}",
                warning=True,
                container=container.name,
            )
            await self._stopper.stop_one(
                pod,
                ContainerToStop(container.name, identity, grace_of(pod), "FailedPostStartHook", replace=True),
            )

    async def remove(self, pod: core_v1.Pod, step: RemoveContainer) -> bool:
        """Remove a container, and also its log if the step requests that."""
        info = next((i for i in self._containers.of_pod(pod.metadata.uid) if i.id == step.id), None)
        await self._runtime.containers.remove(step.id)
        await self._containers.refresh(step.id)
        for remembered in (
            self._memory.messages,
            self._memory.start_errors,
            self._memory.health,
            self._memory.applied,
        ):
            remembered.pop(step.id, None)
        self._memory.replace.discard(step.id)
        if info is not None and step.log:
            folder = PodFolder.of(self._pods_dir, pod)
            name = info.labels.get(CONTAINER_NAME, "")
            attempt = attempt_of(info.labels)
            await remove_logs(folder.log(name, attempt))
            folder.termination(name, attempt).unlink(missing_ok=True)
        return True


class PodExecutor:
    """Passes each step of one pod's plan to the object that performs it.

    Steps that create or start something store their failures in the worker's state, and raise only
    RuntimeUnavailable.
    """

    def __init__(
        self,
        *,
        network: SandboxNetwork,
        volumes: SandboxVolumes,
        images: PodImages,
        creator: ContainerCreator,
        runner: ContainerRunner,
        stopper: ContainerStopper,
        resizer: Resizer,
        cleanup: PodCleanup,
        containers: ContainerCache,
    ) -> None:
        self.network = network
        self._stopper = stopper
        self._containers = containers
        self._table: dict[type, Callable[[core_v1.Pod, Any], Awaitable[bool]]] = {
            AttachNetwork: network.attach,
            MakeVolumes: volumes.make,
            EnsureImage: images.ensure,
            CreateContainer: creator.create,
            RunContainer: runner.run,
            StopContainers: stopper.stop,
            GrantResources: resizer.grant,
            ResizeContainer: resizer.resize,
            RemoveContainer: runner.remove,
            DetachNetwork: cleanup.detach,
            RemoveVolumes: cleanup.remove_volumes,
            FinishWorker: cleanup.finish,
        }

    @property
    def hurry(self) -> asyncio.Event:
        """Set it when the grace period of a stop that is under way was cut short."""
        return self._stopper.hurry

    async def perform(self, pod: core_v1.Pod, step: Step) -> bool:
        """Do one step; False when what follows it makes no sense now."""
        if not isinstance(step, CreateContainer | RunContainer):
            return await self._table[type(step)](pod, step)
        with self._containers.changing(pod.metadata.uid):
            return await self._table[type(step)](pod, step)


def _named(pod: core_v1.Pod, name: str) -> core_v1.Container:
    container = container_named(pod, name)
    assert container is not None, f"{full_name(pod)} has no container {name}"
    return container


def _ended_at(info: ContainerInfo, memory: WorkerState) -> float:
    error = memory.start_errors.get(info.id)
    return error.at if error is not None else info.finished_at
