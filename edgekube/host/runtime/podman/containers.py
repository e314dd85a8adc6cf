"""Creates, starts, stops and inspects containers with podman."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from edgekube.host.runtime.base import (
    HANDLER_LABEL,
    POD_UID_LABEL,
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntimeError,
    ContainerStats,
    HandlerInfo,
    InvalidContainerSpec,
    ProcessUser,
    RuntimeHandlerNotFound,
    RuntimeUnavailable,
)
from edgekube.host.runtime.cgroups import Cgroups
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.kubernetes_defaults import read_node_defaults
from edgekube.host.runtime.podman.apparmor import is_unconfined
from edgekube.host.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.host.runtime.podman.device_links import create_links
from edgekube.host.runtime.podman.errors import to_runtime_error
from edgekube.host.runtime.podman.exec.oci_exec import OciExecutor
from edgekube.host.runtime.podman.images.mounts import ImageMounts
from edgekube.host.runtime.podman.locks import LockShares
from edgekube.host.runtime.podman.oom import SIGKILLED, OomWatcher
from edgekube.host.runtime.podman.oom_score import clamp_oom_score, oom_score_floor
from edgekube.host.runtime.podman.private_files.bundles import read_process, read_user
from edgekube.host.runtime.podman.private_files.conmon import has_lost_conmon
from edgekube.host.runtime.podman.private_files.event_log import ACTIONS, EventLog, PodmanEvent
from edgekube.host.runtime.podman.private_files.handlers import check_gvisor_version, is_gvisor
from edgekube.host.runtime.podman.private_files.oci_runtime import StartRecords
from edgekube.host.runtime.podman.processes import ContainerProcesses
from edgekube.host.runtime.podman.translate import (
    PHASES,
    cgroup_of,
    cgroup_path,
    create_body,
    event_from_stream,
    info_from_inspect,
    info_from_list,
    oci_resources,
    writable_folders,
)
from edgekube.host.runtime.spec import ContainerSpec, ResourceLimits
from edgekube.lib.filesystem.disk_usage import disk_usage
from edgekube.lib.json_types import JsonObject
from edgekube.lib.process.apparmor import loaded_profiles
from edgekube.lib.tasks import gather

CHANGE_TIMEOUT_SECONDS = 60.0
"""The time that podman may take to change a container's state. It is long because SD cards are slow."""

INITIALIZED = "initialized"
"""Podman's status for a container whose process has been created but not started."""
IMPROPER_STATE = "container state improper"
"""Podman's error cause when a container exits after podman checks its state but before podman signals it."""
CONMON_EXITED = "conmon exited prematurely"
"""Part of the error that podman 5 returns after it has stopped a container whose conmon was killed."""
MAX_REMOVE_ATTEMPTS = 3
"""The maximum number of attempts to remove a container that is exiting at the same time."""

VOLUME_TIMEOUT_SECONDS = 150.0
"""The time that podman may take to delete a volume."""


class PodmanContainers:
    """Creates, starts, stops and lists podman's containers.

    With an `event_log`, the methods that the kubelet calls periodically send no request unless a container
    has changed, so that podman's service can exit.
    """

    def __init__(
        self,
        podman: PodmanClientPool,
        cgroups: Cgroups,
        ooms: OomWatcher,
        images: ImageMounts,
        starts: StartRecords,
        *,
        storage: Path | None = None,
        executor: OciExecutor | None = None,
        event_log: EventLog | None = None,
    ) -> None:
        self._event_log = event_log
        self._listed: tuple[tuple[int, ...], Sequence[JsonObject]] = ((), ())
        """Podman's last list of containers, with the version from before the request."""
        self._writable_folders: dict[str, Sequence[Path]] = {}
        """The directories to which each container can write, by container ID."""
        self._executor = executor
        self._podman = podman
        self._image_mounts = images
        self._storage = storage
        self._users: dict[str, ProcessUser | None] = {}
        self._cgroups = cgroups
        self._processes = ContainerProcesses(cgroups)
        self._ooms = ooms
        self._starts = starts
        self._cgroup_paths: dict[str, str] = {}
        """The cgroup path of each running container, by container ID."""
        self._locks = LockShares(self._list_items, images.count_volumes)
        self._handler = ""
        self._oom_score_floor = oom_score_floor()
        self._unstarted: dict[str, tuple[str, str]] = {}
        """The cgroup path and handler of each container that this object created but has not started, by ID.

        Nothing else starts these containers.
        """
        self._device_links: dict[str, Mapping[str, str]] = {}
        """The links that each unstarted container needs in its /dev, by container ID."""
        self._reported_oom: dict[str, bool] = {}
        """Whether podman itself reports an OOM kill, by the ID of the exited container."""

    async def create(self, spec: ContainerSpec) -> str:
        """Create a container and return its ID. The image must already be on the node."""
        if spec.handler and (await self.inspect_handler(spec.handler)).is_gvisor and spec.pid_of:
            raise InvalidContainerSpec(
                "gVisor does not support hostPID, shareProcessNamespace or targetContainerName"
            )
        spec = clamp_oom_score(
            await self._image_mounts.resolve(await self._resolve_pid_namespace(spec)), self._oom_score_floor
        )
        try:
            body = create_body(spec, read_node_defaults(self._cgroups))
        except (ValueError, KeyError) as error:
            raise InvalidContainerSpec(str(error)) from error
        async with self._locks.reserve(spec):
            container_id = await self._create_or_replace(spec, body)
        if links := {name: device.target for device in spec.devices for name in device.links}:
            self._device_links[container_id] = links
        return container_id

    async def _create_or_replace(self, spec: ContainerSpec, body: JsonObject) -> str:
        try:
            return await self._create(body)
        except EngineApiError as error:
            if "already in use" not in f"{error} {error.cause}":
                raise to_runtime_error(error, spec.name) from error
            try:
                other = await self.inspect(spec.name)
            except ContainerNotFound:
                # Only the container's storage exists, because the podman service died while creating it.
                await self.remove(spec.name)
            else:
                if other.phase is not ContainerPhase.CREATED:
                    raise InvalidContainerSpec(str(error)) from error
                await self.remove(other.id)
        try:
            return await self._create(body)
        except EngineApiError as error:
            raise to_runtime_error(error, spec.name) from error

    async def start(self, container: str, *, before_run: Callable[[], Awaitable[None]] | None = None) -> None:
        """Start a container. OOM monitoring begins before its process runs.

        Args:
            before_run: Work that must finish before the process runs. Podman mounts the container's files
                and creates its cgroup in the meantime.
        """
        if self._executor is not None:
            await self._executor.apparmor.load()
        container_id = container
        path, handler = self._unstarted.pop(container, ("", ""))
        is_initialized = False
        if not path:
            item = await self._details(container)
            container_id = item["Id"]
            path = self._cgroup(item)
            if PHASES.get(item["State"]["Status"]) is ContainerPhase.RUNNING or self._starts.has(
                container_id
            ):
                return
            # A previous agent may have initialized the container before it died.
            is_initialized = item["State"]["Status"] == INITIALIZED
            handler = info_from_inspect(item).labels.get(HANDLER_LABEL, "")
        if handler and self._executor is not None and not is_initialized:
            self._executor.handlers.assign(container_id, handler)
        try:
            preparations = [] if is_initialized else [self._post(container_id, "init")]
            await gather(*preparations, *([before_run()] if before_run else []))
            links = self._device_links.pop(container_id, None)
            if links and not self._has_own_kernel(container_id):
                await asyncio.to_thread(create_links, self._cgroups.processes(path), links)
            self._cgroup_paths[container_id] = path
            self._ooms.arm(container_id, path)
            await self._post(container_id, "start")
        except RuntimeUnavailable:
            raise
        except ContainerRuntimeError:
            # The OCI runtime may have created a process that podman does not know about. Nothing else would
            # kill it.
            await self._processes.kill(container_id, path)
            raise

    async def stop(self, container: str, *, grace: float) -> None:
        """Stop a container, and kill it if it is still running after `grace` seconds.

        Podman's own stop call would occupy a thread for the whole grace period, and would run the OCI runtime
        for each signal. This method therefore sends the signals itself and watches the container's cgroup. It
        uses podman's stop call only to update the container's state.
        """
        item = await self._details(container)
        container_id = item["Id"]
        path = self._cgroup(item)
        if PHASES.get(item["State"]["Status"]) not in {ContainerPhase.RUNNING, ContainerPhase.PAUSED}:
            await self._processes.kill(container_id, path)
            return
        self._ooms.stopping(container_id)
        processes = self._cgroups.processes(path)
        if processes:
            await self._send_stop_signal(item, path)
            await self._processes.wait_for_exit(path, processes, main=item["State"]["Pid"], seconds=grace)
            await self._processes.kill(container_id, path)
            if has_lost_conmon(item):
                # Podman would wait for an exit code that conmon cannot write, and then report an error.
                self._starts.record_exit(container_id, SIGKILLED)
        # If the cgroup is not readable, podman must do the waiting. It accepts only whole seconds.
        seconds = 0 if processes else math.ceil(grace)
        await self._post(container_id, f"stop?timeout={seconds}", extra_timeout=seconds)

    async def _send_stop_signal(self, details: dict[str, Any], path: str) -> None:
        """Send the stop signal to the container's main process, if it has not exited."""
        container = details["Id"]
        name = details["Config"]["StopSignal"]
        if self._processes.send_signal(container, path, pid=details["State"]["Pid"], name=str(name)):
            return
        # Podman reports other PIDs if it runs in another PID namespace.
        try:
            params = {"signal": name}
            await self._podman.send(ApiRequest("POST", f"/containers/{container}/kill", params))
        except EngineApiError as error:
            if error.cause != IMPROPER_STATE:
                raise to_runtime_error(error, container) from error

    async def remove(self, container: str) -> None:
        """Remove a container and the volumes that its image declares."""
        # The remove() method of podman-py has no timeout argument, so podman would wait 10 seconds before
        # killing the container.
        params = {"force": "true", "volumes": "true", "timeout": "0", "ignore": "true"}
        request = ApiRequest("DELETE", f"/containers/{container}", params, timeout=CHANGE_TIMEOUT_SECONDS)
        for attempts_left in reversed(range(MAX_REMOVE_ATTEMPTS)):
            try:
                await self._podman.request(request)
                break
            except EngineApiError as error:
                if error.status == 404:
                    break
                # The next attempt succeeds if podman has only failed to observe the container's exit.
                has_exited = error.cause == IMPROPER_STATE or CONMON_EXITED in str(error)
                if not has_exited or not attempts_left:
                    raise
        await self._processes.kill(container, self._cgroup_paths.get(container, ""))
        self._forget(container)

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Change a container's cgroup limits, bypassing podman if its OCI runtime is known.

        Podman 5 would replace the container's device rules with a list that lacks the CDI devices.
        """
        if self._executor is None:
            await self._post(container, "update", body=oci_resources(limits))
        else:
            await self._executor.update((await self._details(container))["Id"], oci_resources(limits))

    async def list(self) -> Sequence[ContainerInfo]:
        """Return the containers of all pods, using at most one list request to podman."""
        found = [await self._info(item) for item in await self._list_items()]
        self._prune({info.id for info in found if info.phase is ContainerPhase.RUNNING})
        return found

    async def find_unconfined(self) -> Sequence[ContainerInfo]:
        """Return the running containers whose AppArmor profile another program has unloaded.

        They stay unconfined until they restart, even if the profile is loaded again.
        """
        if self._storage is None or loaded_profiles() is None:
            return ()
        found = []
        for info in await self.list():
            path = self._cgroup_paths.get(info.id)
            if self._has_own_kernel(info.id):
                continue  # gVisor applies no AppArmor profile.
            if path and any(map(is_unconfined, self._cgroups.processes(path)[:1])):
                with contextlib.suppress(ContainerNotFound):
                    profile = read_process(self._storage, info.id).get("apparmorProfile", "unconfined")
                    if profile != "unconfined":
                        found.append(info)
        return found

    async def _list_items(self) -> Sequence[JsonObject]:
        """Return podman's list of containers, which is requested only if it may have changed."""
        log_version = self._event_log.version() if self._event_log else ()
        # The agent's own requests also count, because podman continues if it cannot write an event.
        version = (*log_version, self._podman.changes)
        if log_version and self._listed[0] == version:
            return self._listed[1]
        items = await self._podman.call(
            lambda client: [
                found.attrs
                for found in client.containers.list(all=True, filters={"label": POD_UID_LABEL}, sparse=True)
            ]
        )
        self._listed = (version, items)
        return items

    async def inspect(self, container: str) -> ContainerInfo:
        """Return the status of a container by ID or name."""
        item = await self._details(container)
        info = self._with_user(info_from_inspect(item))
        if info.phase is ContainerPhase.CREATED and self._starts.has(info.id):
            info = self._status_after_missed_start(info, self._cgroup(item))
        if info.phase is ContainerPhase.EXITED and await self._ooms.killed(info.id, info.exit_code):
            info = replace(info, oom_killed=True)
        return info

    async def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield podman's container events. An "oom" event comes before the "died" event that it caused."""
        log = self._event_log
        if log and not log.version():
            # After a boot, the log exists only once the service has started.
            await self._podman.send(ApiRequest("GET", "/_ping"))
        async for event in log.follow() if log and log.version() else self._stream_events():
            action = ACTIONS.get(event.action, "lost")
            labels = event.labels or {}
            if action == "died" and await self._ooms.killed(event.id, event.exit_code):
                yield ContainerEvent(event.id, "oom", labels)
            if action == "removed":
                self._forget(event.id)
            yield ContainerEvent(event.id, action, labels)

    async def _stream_events(self) -> AsyncIterator[PodmanEvent]:
        """Yield events from podman's API until the event log exists, and then raise RuntimeUnavailable."""
        params = {"stream": "true", "filters": '{"type":["container"]}'}
        # The events() method of podman-py is not used, because its blocked thread cannot be interrupted.
        async for line in self._podman.lines(ApiRequest("GET", "/events", params)):
            if (event := event_from_stream(msgspec.json.decode(line))).action in ACTIONS:
                yield event
            if self._event_log and self._event_log.version():
                break
        raise RuntimeUnavailable("podman's event stream has ended")

    async def stats(self) -> Sequence[ContainerStats]:
        """Read the resource usage of the running containers from their cgroup files."""
        running = [info for info in await self.list() if info.phase is ContainerPhase.RUNNING]
        found = [(info.id, await self._path(info.id)) for info in running]
        return [u for i, path in found if path and (u := self._cgroups.stats(i, path)) is not None]

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the size in bytes of each container's writable layer and image-declared volumes.

        Podman's own measurement omits those volumes, and is 0 for a tree that is deeper than the maximum path
        length. A pod could use that to fill the disk and have all other pods evicted first.
        """
        sizes = {}
        for info in await self.list():
            with contextlib.suppress(ContainerNotFound):
                folders = self._writable_folders.get(info.id)
                if folders is None:
                    folders = self._writable_folders[info.id] = writable_folders(await self._inspect(info.id))
                sizes[info.id] = sum([(await asyncio.to_thread(disk_usage, each)).size for each in folders])
        return sizes

    async def remove_unused_volumes(self) -> None:
        """Remove anonymous volumes that no container uses. A volume that comes into use meanwhile is kept."""
        filters = msgspec.json.encode({"dangling": ["true"]}).decode()
        for volume in await self._podman.request(ApiRequest("GET", "/volumes/json", {"filters": filters})):
            if volume.get("Anonymous"):
                request = ApiRequest("DELETE", f"/volumes/{volume['Name']}", timeout=VOLUME_TIMEOUT_SECONDS)
                with contextlib.suppress(EngineApiError):
                    await self._podman.request(request)

    async def handlers(self) -> tuple[str, ...]:
        """Return the RuntimeClass handlers that containers can use.

        An external podman has only its default runtime, because the API cannot select one per container.
        """
        if self._executor is not None:
            return self._executor.handlers.available()
        if not self._handler:
            system_info = await self._podman.call(lambda client: client.info())
            self._handler = Path(system_info["host"]["ociRuntime"]["name"]).name
        return (self._handler,)

    async def inspect_handler(self, handler: str) -> HandlerInfo:
        """Return the OCI runtime of a handler, or raise InvalidContainerSpec."""
        if self._executor is None:
            if handler not in await self.handlers():
                raise RuntimeHandlerNotFound(handler)
            return HandlerInfo(is_gvisor=is_gvisor(handler))
        program = self._executor.handlers.find(handler)
        version = await self._executor.version_of(program)
        if is_gvisor(program):
            check_gvisor_version(version)
        return HandlerInfo(is_gvisor=is_gvisor(program))

    def _has_own_kernel(self, container: str) -> bool:
        """Return whether the processes in a container's cgroup are those of gVisor, and not of the app."""
        return self._executor is not None and is_gvisor(self._executor.handlers.program_of(container))

    async def _resolve_pid_namespace(self, spec: ContainerSpec) -> ContainerSpec:
        """Return `spec` with the container ID in `pid_of` replaced by the path of its PID namespace.

        Raises:
            InvalidContainerSpec: The container that owns the namespace is not running.
        """
        if spec.pid_of in {"", "host"}:
            return spec
        info = await self.inspect(spec.pid_of)
        if not info.pid:
            raise InvalidContainerSpec(
                f"cannot join the pid namespace of container {spec.pid_of}, which is not running"
            )
        return replace(spec, pid_of=f"/proc/{info.pid}/ns/pid")

    async def _create(self, body: dict[str, Any]) -> str:
        # The create() method of podman-py is not used. It lacks options that pods need, and it makes a second
        # request for the result.
        response = await self._podman.request(
            ApiRequest("POST", "/containers/create", body=body, timeout=CHANGE_TIMEOUT_SECONDS)
        )
        container_id = str(response["Id"])
        path = cgroup_path(str(body.get("cgroup_parent", "")), container_id)
        self._unstarted[container_id] = (path, body["labels"].get(HANDLER_LABEL, ""))
        return container_id

    async def _info(self, item: dict[str, Any]) -> ContainerInfo:
        info = self._with_user(info_from_list(item))
        if await self._may_be_stale(info):
            with contextlib.suppress(ContainerNotFound):
                info = await self.inspect(info.id)
        if info.phase is ContainerPhase.RUNNING and not self._ooms.watches(info.id):
            # The container was already running when the agent restarted, so start monitoring it now.
            path = await self._path(info.id)
            if path:
                self._ooms.arm(info.id, path)
        if info.phase is ContainerPhase.EXITED and await self._was_oom_killed(info):
            info = replace(info, oom_killed=True)
        return info

    def _with_user(self, info: ContainerInfo) -> ContainerInfo:
        if self._storage and info.started_at and info.id not in self._users:
            self._users[info.id] = read_user(self._storage, info.id)
        return replace(info, user=self._users.get(info.id))

    async def _may_be_stale(self, info: ContainerInfo) -> bool:
        """Return whether podman's container list may have missed this container's start or exit."""
        if info.phase is ContainerPhase.RUNNING:
            path = await self._path(info.id)
            return bool(path) and not self._cgroups.processes(path)
        return info.phase is ContainerPhase.CREATED and self._starts.has(info.id)

    def _status_after_missed_start(self, info: ContainerInfo, path: str) -> ContainerInfo:
        """Return the true status of a container that was started although podman has no record of it."""
        if self._cgroups.processes(path):
            return replace(info, phase=ContainerPhase.RUNNING)
        code, exit_time = self._starts.ended(info.id) or (SIGKILLED, info.created_at)
        return replace(info, phase=ContainerPhase.EXITED, exit_code=code, finished_at=float(int(exit_time)))

    async def _was_oom_killed(self, info: ContainerInfo) -> bool:
        if await self._ooms.killed(info.id, info.exit_code):
            return True
        if info.exit_code != SIGKILLED:
            return False
        if info.id not in self._reported_oom:
            try:
                self._reported_oom[info.id] = (await self.inspect(info.id)).oom_killed
            except ContainerNotFound:
                return False
        return self._reported_oom[info.id]

    async def _path(self, container: str) -> str:
        """Return the cgroup path of a running or initialized container, or "" if it no longer exists."""
        if container not in self._cgroup_paths:
            try:
                item = await self._details(container)
            except ContainerNotFound:
                return ""
            return self._cgroup(item)
        return self._cgroup_paths[container]

    def _cgroup(self, item: dict[str, Any]) -> str:
        path = self._cgroup_paths[item["Id"]] = cgroup_of(item)
        return path

    async def _details(self, container: str) -> dict[str, Any]:
        """Return podman's inspect data for a container.

        If podman missed the container's start or exit, this first makes podman record it.
        """
        details = await self._inspect(container)
        if details["State"]["Status"] == INITIALIZED and self._starts.has(details["Id"]):
            # The podman service died after starting the process but before recording the start. A second
            # start records it and does not affect the process. It is refused if the process has just exited.
            with contextlib.suppress(InvalidContainerSpec):
                await self._post(details["Id"], "start")
            details = await self._inspect(container)
        if self._processes.has_exited_unnoticed(details):
            self._starts.record_exit(details["Id"], SIGKILLED)
            details = await self._inspect(container)
        return details

    async def _inspect(self, container: str, *, retry: bool = True) -> dict[str, Any]:
        try:
            details: dict[str, Any] = await self._podman.call(
                lambda client: client.containers.get(container).attrs
            )
        except EngineApiError as error:
            if retry and "no such process" in str(error):
                # The container exited while podman was reading its cgroup.
                return await self._inspect(container, retry=False)
            raise to_runtime_error(error, container) from error
        return details

    async def _post(
        self, container: str, action: str, *, body: object = None, extra_timeout: float = 0.0
    ) -> None:
        """Send a request that changes a container's state. `extra_timeout` is in seconds."""
        try:
            path = f"/containers/{container}/{action}"
            await self._podman.send(
                ApiRequest("POST", path, body=body, timeout=CHANGE_TIMEOUT_SECONDS + extra_timeout)
            )
        except EngineApiError as error:
            raise to_runtime_error(error, container) from error

    def _prune(self, running: set[str]) -> None:
        for container in [container for container in self._cgroup_paths if container not in running]:
            del self._cgroup_paths[container]

    def _forget(self, container: str) -> None:
        self._cgroup_paths.pop(container, None)
        self._unstarted.pop(container, None)
        self._device_links.pop(container, None)
        self._reported_oom.pop(container, None)
        self._writable_folders.pop(container, None)
        self._users.pop(container, None)
        self._ooms.forget(container)
