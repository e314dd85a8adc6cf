"""Performs the steps that bring a pod to its desired state, such as starting a container.

The steps run one at a time, and every step is safe to repeat. Each step returns whether the remaining steps
should run.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import Any

from edgekube.agent.kubelet.common.container_labels import (
    CONFIG_VERSION,
    CONTAINER_NAME,
    IMAGE,
    POD_RESTARTS,
    RESOURCES,
    attempt_of,
)
from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.common.pod_priority import is_static
from edgekube.agent.kubelet.common.pod_spec import container_named, full_name, grace_of, target_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.agent.kubelet.images.manager import ImageUnavailable, NodeImages, UpdateRules, logins_for
from edgekube.agent.kubelet.log.files import remove_logs
from edgekube.agent.kubelet.pod import backoff
from edgekube.agent.kubelet.pod.allocation import with_granted_resources
from edgekube.agent.kubelet.pod.container_spec import ContainerSpecBuilder
from edgekube.agent.kubelet.pod.container_stopper import ContainerStopper
from edgekube.agent.kubelet.pod.resizer import Resizer
from edgekube.agent.kubelet.pod.sandbox import PodCleanup, SandboxNetwork, SandboxVolumes
from edgekube.agent.kubelet.pod.state import (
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
from edgekube.agent.kubelet.volumes.image import images_of
from edgekube.api.edge.image_pins import find_pin, pod_images_of
from edgekube.api.edge.pod_readiness import SUSPENDED
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.host.runtime.base import (
    ContainerInfo,
    ContainerManager,
    ContainerPhase,
    ContainerRuntime,
    ContainerRuntimeError,
    ImageInfo,
    ImageManager,
    ImageNotFound,
    RuntimeHandlerNotFound,
    RuntimeUnavailable,
    StartInterrupted,
)
from edgekube.lib.architecture import architecture_mismatch
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import Clock
from edgekube.lib.errors import problem_reason_of

IMAGE_REASONS = ("ErrImage", "InvalidImageName")


class ContainerFailures:
    """Records why the containers of one pod cannot be created, and when to retry."""

    def __init__(self, worker_state: WorkerState, *, events: EventRecorder, clock: Clock) -> None:
        self._worker_state = worker_state
        self._events = events
        self._clock = clock

    def report(
        self, pod: core_v1.Pod, name: str, *, reason: str, error: Exception, delay: float, image: str = ""
    ) -> None:
        """Store why a container cannot be created, and record a Warning event for the pod.

        The next attempt is in `delay` seconds. If an unavailable image is the cause, `image` names it.
        """
        cause = problem_reason_of(error)
        self.store(name, reason=reason, message=str(error), cause=cause, delay=delay, image=image)
        text = f"Error: {reason if reason.startswith(IMAGE_REASONS) else error}"
        self._events.pod_event(pod, "Failed", text, warning=True, container=name)

    def store(
        self, name: str, *, reason: str, message: str, cause: str, delay: float, image: str = ""
    ) -> None:
        """Store why the named container cannot be created. The next attempt is in `delay` seconds."""
        now = self._clock()
        previous = self._worker_state.failures.get(name)
        self._worker_state.failures[name] = Failure(
            reason=reason,
            message=message,
            at=now,
            retry_at=now + delay,
            count=previous.count + 1 if previous else 1,
            cause=cause,
            image=image,
        )


class PodImages:
    """Makes the images of one pod available, and remembers which images its references resolved to."""

    def __init__(
        self,
        worker_state: WorkerState,
        *,
        images: NodeImages,
        runtime: ImageManager,
        secrets: ObjectCache[core_v1.Secret],
        containers: ContainerCache,
        architecture: str,
        failures: ContainerFailures,
        events: EventRecorder,
    ) -> None:
        self._worker_state = worker_state
        self._images = images
        self._runtime = runtime
        self._secrets = secrets
        self._containers = containers
        self._architecture = architecture
        self._failures = failures
        self._events = events
        self._ensured: dict[str, ImageInfo] = {}

    async def ensure(self, pod: core_v1.Pod, step: EnsureImage) -> bool:
        """Make the images of a container and its image volumes available. Return False if that failed."""
        container = _require_container(pod, step.container)
        cached_secrets = (
            self._secrets.get(Key(pod.metadata.namespace, reference.name))
            for reference in pod.spec.image_pull_secrets
        )
        secrets = [secret for secret in cached_secrets if secret is not None]

        def record_event(reason: str, message: str) -> None:
            self._events.pod_event(pod, reason, message, container=container.name)

        previous_image_ids = {
            info.image_id
            for info in self._containers.of_pod(pod.metadata.uid)
            if info.labels.get(CONTAINER_NAME) == container.name and info.labels.get(IMAGE) == container.image
        }
        # A container that restarts follows its pull policy again.
        handed_over = {} if previous_image_ids else self._images.handovers.claim(pod)
        volume_image_ids = self._worker_state.volume_image_ids.setdefault(container.name, {})
        try:
            for volume_container in images_of(pod, container):
                image = volume_container.image
                info = await self._image_of_update(image) or await self._images.ensure(
                    volume_container,
                    logins_for(image, secrets),
                    record_event,
                    namespace=pod.metadata.namespace,
                    is_static=is_static(pod),
                    rules=self._rules(pod, image, handed_over=handed_over),
                )
                volume_image_ids[image] = info.id
            image = container.image
            info = await self._image_of_update(image) or await self._images.ensure(
                container,
                logins_for(image, secrets),
                record_event,
                before=previous_image_ids,
                namespace=pod.metadata.namespace,
                is_static=is_static(pod),
                rules=self._rules(pod, image, handed_over=handed_over),
            )
        except ImageUnavailable as error:
            if len(secrets) < len(pod.spec.image_pull_secrets):
                _blame_missing_secret(error)
            pull_failure = ("Failed", f'Failed to pull image "{image}": {error}')
            reason, text = {
                "ErrImageNeverPull": ("ErrImageNeverPull", str(error)),
                "InvalidImageName": ("InspectFailed", str(error)),
            }.get(error.reason, pull_failure)
            self._events.pod_event(pod, reason, text, warning=True, container=container.name)
            self._failures.report(
                pod, container.name, reason=error.reason, error=error, delay=error.retry_after, image=image
            )
            return False
        # Start the container anyway. The node may emulate that architecture, and some images are mislabeled.
        if text := self.mismatch(container, info):
            self._events.pod_event(
                pod, "ImageArchitectureMismatch", text, warning=True, container=container.name
            )
        self._ensured[container.name] = info
        return True

    def _rules(self, pod: core_v1.Pod, image: str, *, handed_over: Mapping[str, str]) -> UpdateRules:
        images = pod_images_of(pod)
        return UpdateRules(
            pin=find_pin(images.pins, image),
            handed_over=handed_over.get(image, ""),
            is_recovery=images.is_recovery,
        )

    def mismatch(self, container: core_v1.Container, image: ImageInfo) -> str:
        """Explain that a container's image is built for another processor, or return "" if it is not."""
        text = architecture_mismatch(image.architecture, self._architecture)
        return text and f'Image "{container.image}" {text}'

    async def _image_of_update(self, reference: str) -> ImageInfo | None:
        """Return the image that an update has fixed for a reference, or None if the pull policy applies."""
        update = self._worker_state.update
        if update is not None and (image_id := update.image_ids.get(reference)):
            with contextlib.suppress(ImageNotFound):
                return await self._runtime.inspect(image_id)
        return None

    async def take(self, container: core_v1.Container) -> ImageInfo:
        """Return information about a container's image.

        The first call after `ensure` returns the information that `ensure` stored. Any other call queries
        the container runtime.

        Raises:
            ContainerRuntimeError: The query failed.
        """
        return self._ensured.pop(container.name, None) or await self._runtime.inspect(container.image)

    def volume_image_ids(self, container: core_v1.Container) -> Mapping[str, str]:
        """Return the image IDs of a container's image volumes, keyed by image reference."""
        return self._worker_state.volume_image_ids.get(container.name, {})


class ContainerCreator:
    """Creates the containers of one pod.

    It calls `before_create(pod)` immediately before each request to the runtime.
    """

    def __init__(
        self,
        worker_state: WorkerState,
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
        self._worker_state = worker_state
        self._runtime = runtime
        self._containers = containers
        self._specs = specs
        self._images = images
        self._failures = failures
        self._before_create = before_create
        self._events = events
        self._clock = clock
        self._create_backoff = Backoff[str](first=10.0, limit=300.0)

    async def create(self, pod: core_v1.Pod, step: CreateContainer) -> bool:
        """Create a container. Return False if that failed."""
        worker_state = self._worker_state
        pod = with_granted_resources(pod, worker_state.granted)
        container = _require_container(pod, step.container)
        previous = self._newest(pod, step.container)
        try:
            image = await self._images.take(container)
            spec = await self._specs.build(
                pod,
                container,
                attempt=step.attempt,
                image=image,
                worker_state=worker_state,
                pid_of=self._pid_namespace_of(pod, container.name),
                existing=self._containers.of_pod(pod.metadata.uid),
            )
            # The tag in the runtime may point to a different image than the one this pod is allowed to use.
            ids = self._images.volume_image_ids(container)
            mounts = (
                replace(mount, source=ids.get(mount.source, mount.source)) if mount.image else mount
                for mount in spec.mounts
            )
            spec = replace(spec, mounts=tuple(mounts))
            if step.pod_restarts:
                spec = replace(spec, labels={**spec.labels, POD_RESTARTS: str(step.pod_restarts)})
            self._before_create(pod)
            container_id = await self._runtime.create(spec)
        except RuntimeUnavailable:
            raise
        except RuntimeHandlerNotFound as error:
            text = f"Failed to create pod sandbox: failed to get sandbox runtime: {error}"
            self._failures.store(
                container.name,
                reason="ContainerCreating",
                message=text,
                cause=problem_reason_of(error),
                delay=self._create_backoff.next(container.name),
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
                error=error,
                delay=self._create_backoff.next(container.name),
            )
            return False
        self._specs.link_log(pod, spec, container_id=container_id)
        if mismatch := self._images.mismatch(container, image):
            worker_state.exit_causes[container_id] = ("ImageWrongArchitecture", mismatch)
        worker_state.failures.pop(container.name, None)
        self._create_backoff.forget(container.name)
        worker_state.attempts[container.name] = step.attempt
        worker_state.suspension_reason = "" if worker_state.shutdown_grace is None else SUSPENDED
        if previous is not None:
            is_same = container.name not in worker_state.first_runs and all(
                previous.labels.get(label) == spec.labels.get(label)
                for label in (IMAGE, RESOURCES, CONFIG_VERSION)
            )
            restart = worker_state.restarts.get(container.name) if is_same else None
            worker_state.restarts[container.name] = backoff.after_restart(
                restart, _ended_at(previous, worker_state), now=self._clock()
            )
            if not is_same and worker_state.update is not None:
                # A version on trial gets the delays of a new pod, so that it fails its trial equally soon.
                del worker_state.restarts[container.name]
        worker_state.first_runs.discard(container.name)
        self._events.pod_event(pod, "Created", "Container created", container=container.name)
        # Inspecting the container now would only delay its start. It is inspected after the start.
        self._containers.record_created(
            ContainerInfo(
                id=container_id,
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

    def _pid_namespace_of(self, pod: core_v1.Pod, name: str) -> str:
        """Return the PID namespace to join, as a container ID, "host", or "" for a new namespace.

        Raises:
            ConfigError: The target of an ephemeral container is not running.
        """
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


@dataclass(frozen=True, slots=True)
class ContainerRunner:
    """Starts and removes the containers of one pod."""

    worker_state: WorkerState
    _: KW_ONLY
    runtime: ContainerRuntime
    containers: ContainerCache
    stopper: ContainerStopper
    pods_dir: Path
    events: EventRecorder
    clock: Clock

    async def run(self, pod: core_v1.Pod, step: RunContainer) -> bool:
        """Start a container and run its postStart hook. Return False if it did not start."""
        try:
            await self.runtime.containers.start(step.id)
        except RuntimeUnavailable:
            raise
        except StartInterrupted:
            # The container never ran. Repeat the same attempt, and do not count a restart.
            await self.runtime.containers.remove(step.id)
            self.worker_state.attempts.pop(step.container, None)
            await self.containers.refresh(step.id)
            return False
        except ContainerRuntimeError as error:
            now = self.clock()
            self.worker_state.start_errors[step.id] = Failure(
                reason="RunContainerError",
                message=str(error),
                at=now,
                retry_at=now,
                cause=problem_reason_of(error),
            )
            self.events.pod_event(pod, "Failed", f"Error: {error}", warning=True, container=step.container)
            await self.containers.refresh(step.id)
            return False
        self.worker_state.slow_pulls.discard(step.container)
        self.events.pod_event(pod, "Started", "Container started", container=step.container)
        await self.containers.refresh(step.id)
        container = _require_container(pod, step.container)
        if container.lifecycle is not None and container.lifecycle.post_start is not None:
            await self._post_start(pod, container, step.id, container.lifecycle.post_start)
        return True

    async def _post_start(
        self,
        pod: core_v1.Pod,
        container: core_v1.Container,
        container_id: str,
        hook: core_v1.LifecycleHandler,
    ) -> None:
        result = await self.stopper.run_hook(pod, hook, container=container, container_id=container_id)
        if not result.success:
            text = f"PostStartHook failed: {result.output}"
            self.events.pod_event(pod, "FailedPostStartHook", text, warning=True, container=container.name)
            # The output may contain secrets, and problems are also sent to readers outside of the cluster.
            self.worker_state.exit_causes[container_id] = (
                "PostStartHookFailed",
                "The pod's events have the error.",
            )
            await self.stopper.stop_one(
                pod,
                ContainerToStop(
                    container.name, container_id, grace_of(pod), "FailedPostStartHook", replace=True
                ),
            )

    async def remove(self, pod: core_v1.Pod, step: RemoveContainer) -> bool:
        """Remove a container, and also its log if the step requests that."""
        info = next((i for i in self.containers.of_pod(pod.metadata.uid) if i.id == step.id), None)
        await self.runtime.containers.remove(step.id)
        await self.containers.refresh(step.id)
        for by_container_id in (
            self.worker_state.messages,
            self.worker_state.start_errors,
            self.worker_state.health,
            self.worker_state.exit_causes,
            self.worker_state.system_errors,
            self.worker_state.applied,
        ):
            by_container_id.pop(step.id, None)
        self.worker_state.replace.discard(step.id)
        if info is not None and step.log:
            folder = PodFolder.of(self.pods_dir, pod)
            name = info.labels.get(CONTAINER_NAME, "")
            attempt = attempt_of(info.labels)
            await remove_logs(folder.log(name, attempt))
            folder.termination(name, attempt).unlink(missing_ok=True)
        return True


class PodExecutor:
    """Passes each step for one pod, such as starting a container, to the object that performs it.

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
        self._volumes = volumes
        self._stopper = stopper
        self._containers = containers
        self._handlers: dict[type, Callable[[core_v1.Pod, Any], Awaitable[bool]]] = {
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
    def grace_shortened(self) -> asyncio.Event:
        """An event that signals that the grace period of a stopping container has been shortened."""
        return self._stopper.grace_shortened

    async def perform(self, pod: core_v1.Pod, step: Step) -> bool:
        """Perform one step for a pod, such as creating a container.

        Return False if the remaining steps must be skipped.
        """
        if not isinstance(step, CreateContainer | RunContainer):
            return await self._handlers[type(step)](pod, step)
        if isinstance(step, RunContainer):
            await self._volumes.retry_tokens(pod)
        if not await self._volumes.verify(pod):
            return False
        with self._containers.defer_events(pod.metadata.uid):
            return await self._handlers[type(step)](pod, step)


def _blame_missing_secret(error: ImageUnavailable) -> None:
    # These are the ways in which registries refuse a private image to a client without credentials.
    if problem_reason_of(error) in {"ImageAccessDenied", "ImageNotFound"}:
        error.problem_reason = "PullSecretMissing"


def _require_container(pod: core_v1.Pod, name: str) -> core_v1.Container:
    container = container_named(pod, name)
    assert container is not None, f"{full_name(pod)} has no container {name}"
    return container


def _ended_at(info: ContainerInfo, worker_state: WorkerState) -> float:
    error = worker_state.start_errors.get(info.id)
    return error.at if error is not None else info.finished_at
