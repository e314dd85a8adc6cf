"""Containers of podman."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec

from edgekube.runtime.base import (
    POD_UID_LABEL,
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntimeError,
    ContainerStats,
    InvalidContainerSpec,
    RuntimeHandlerNotFound,
    RuntimeUnavailable,
)
from edgekube.runtime.cgroups import Cgroups
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.client import ApiRequest, PodmanClientPool
from edgekube.runtime.podman.erasure import RemovedContainers
from edgekube.runtime.podman.errors import port_error
from edgekube.runtime.podman.images.mounts import ImageMounts
from edgekube.runtime.podman.oci_runtime import StartRecords
from edgekube.runtime.podman.oom import SIGKILLED, OomWatcher
from edgekube.runtime.podman.oom_score import clamp_oom_score, oom_score_floor
from edgekube.runtime.podman.process_users import ProcessUsers
from edgekube.runtime.podman.processes import ContainerProcesses
from edgekube.runtime.podman.translate import (
    PHASES,
    cgroup_of,
    cgroup_path,
    create_body,
    event_labels,
    inspected,
    listed,
    update_body,
)
from edgekube.runtime.podman.writable_layer import written_bytes
from edgekube.runtime.spec import ContainerSpec, ResourceLimits

ACTIONS = {"create": "created", "start": "started", "died": "died", "oom": "oom", "remove": "removed"}
CHANGE_TIMEOUT = 60.0
"""Seconds that podman may take to change a container's state: SD cards are slow."""

INITIALIZED = "initialized"
"""Podman's word for a container whose program waits for its start."""
IMPROPER_STATE = "container state improper"
"""Podman's cause when a container ended between its look and its signal."""
REMOVALS = 3
"""Attempts at a removal while the container ends by itself."""

VOLUME_TIMEOUT = 150.0
"""Seconds that deleting a volume may take."""


class PodmanContainers:
    """Creates, starts, stops and lists podman's containers."""

    def __init__(
        self,
        podman: PodmanClientPool,
        cgroups: Cgroups,
        ooms: OomWatcher,
        images: ImageMounts,
        starts: StartRecords,
        *,
        storage: Path | None = None,
    ) -> None:
        self._podman = podman
        self._image_mounts = images
        self._removed = RemovedContainers(storage)
        self._users = ProcessUsers(storage)
        self._cgroups = cgroups
        self._processes = ContainerProcesses(cgroups)
        self._ooms = ooms
        self._starts = starts
        self._paths: dict[str, str] = {}
        """Cgroup by container id, of running containers."""
        self._handler = ""
        self._floor = oom_score_floor()
        self._unstarted: dict[str, str] = {}
        """Cgroup by id of containers created here and not started yet; nobody else starts them."""
        self._reported_oom: dict[str, bool] = {}
        """By id of an exited container: whether podman itself reports an out-of-memory kill."""

    async def create(self, spec: ContainerSpec) -> str:
        """Create; podman pulls nothing here."""
        await self._check_handler(spec.handler)
        spec = clamp_oom_score(await self._image_mounts.resolve(await self._joining(spec)), self._floor)
        try:
            body = create_body(spec)
        except (ValueError, KeyError) as error:
            raise InvalidContainerSpec(str(error)) from error
        try:
            return await self._create(body)
        except EngineApiError as error:
            if "already in use" not in f"{error} {error.cause}":
                raise port_error(error, spec.name) from error
            try:
                other = await self.inspect(spec.name)
            except ContainerNotFound:
                # Its storage alone is there: podman's service died while it made the container.
                await self.remove(spec.name)
            else:
                if other.phase is not ContainerPhase.CREATED:
                    raise InvalidContainerSpec(str(error)) from error
                await self.remove(other.id)
        try:
            return await self._create(body)
        except EngineApiError as error:
            raise port_error(error, spec.name) from error

    async def start(self, container: str) -> None:
        """Start, watching for its death by the out-of-memory killer from the first instruction on."""
        identity = container
        path = self._unstarted.pop(container, "")
        begun = False
        if not path:
            item = await self._details(container)
            identity = item["Id"]
            path = self._cgroup(item)
            if PHASES.get(item["State"]["Status"]) is ContainerPhase.RUNNING or self._starts.has(identity):
                return
            # An agent that died before us may have come this far.
            begun = item["State"]["Status"] == INITIALIZED
        try:
            if self._ooms.needs_init and not begun:
                await self._post(identity, "init")
            self._paths[identity] = path
            self._ooms.arm(identity, path)
            await self._post(identity, "start")
        except RuntimeUnavailable:
            raise
        except ContainerRuntimeError:
            # The OCI runtime may know of a process that podman knows nothing of: nobody else would end it.
            await self._processes.kill(identity, path)
            raise

    async def stop(self, container: str, *, grace: float) -> None:
        """
        Stop. Podman's own stop would occupy a thread for the whole grace period.

        So we send the signal, watch the cgroup, and leave to podman the SIGKILL and the container's state.
        """
        item = await self._details(container)
        identity = item["Id"]
        path = self._cgroup(item)
        if PHASES.get(item["State"]["Status"]) not in {ContainerPhase.RUNNING, ContainerPhase.PAUSED}:
            await self._processes.kill(identity, path)
            return
        self._ooms.stopping(identity)
        processes = self._cgroups.processes(path)
        if processes:
            await self._signal(identity, item["Config"]["StopSignal"])
            await self._processes.until_ended(path, processes, main=item["State"]["Pid"], seconds=grace)
        # Without a readable cgroup podman has to wait; it counts whole seconds.
        seconds = 0 if processes else math.ceil(grace)
        await self._post(identity, f"stop?timeout={seconds}", patience=seconds)

    async def _signal(self, container: str, name: str | int) -> None:
        """Send a signal to the main process; no-op if it has ended."""
        try:
            params = {"signal": name}
            await self._podman.send(ApiRequest("POST", f"/containers/{container}/kill", params))
        except EngineApiError as error:
            if error.cause != IMPROPER_STATE:
                raise port_error(error, container) from error

    async def remove(self, container: str) -> None:
        """Remove with the volumes that its image declares."""
        # podman-py's remove() has no timeout: podman would wait ten seconds before it kills.
        params = {"force": "true", "volumes": "true", "timeout": "0", "ignore": "true"}
        request = ApiRequest("DELETE", f"/containers/{container}", params, timeout=CHANGE_TIMEOUT)
        async with self._removed.removing(container):
            for left in reversed(range(REMOVALS)):
                try:
                    await self._podman.request(request)
                    break
                except EngineApiError as error:
                    if error.status == 404:
                        break
                    # It ended between podman's look and podman's signal: the next look finds it ended.
                    if error.cause != IMPROPER_STATE or not left:
                        raise
        await self._processes.kill(container, self._paths.get(container, ""))
        self._forget(container)

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Let the OCI runtime write the cgroup; podman itself remembers nothing of it."""
        await self._post(container, "update", body=update_body(limits))

    async def list(self) -> Sequence[ContainerInfo]:
        """Return the containers with a pod's label, by one call."""
        items = await self._podman.call(
            lambda client: [
                found.attrs
                for found in client.containers.list(all=True, filters={"label": POD_UID_LABEL}, sparse=True)
            ]
        )
        found = [await self._info(item) for item in items]
        self._prune({info.id for info in found if info.phase is ContainerPhase.RUNNING})
        return found

    async def inspect(self, container: str) -> ContainerInfo:
        """Return one by id or name."""
        item = await self._details(container)
        info = self._users.added_to(inspected(item, oom_killed=False))
        if info.phase is ContainerPhase.CREATED and self._starts.has(info.id):
            info = self._unseen(info, self._cgroup(item))
        if info.phase is ContainerPhase.EXITED and await self._ooms.killed(info.id, info.exit_code):
            info = replace(info, oom_killed=True)
        return info

    async def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield podman's events; "oom" comes before the "died" it caused."""
        filters = msgspec.json.encode({"type": ["container"]}).decode()
        # Not podman-py's events(): nothing could end its blocked thread.
        request = ApiRequest("GET", "/events", {"stream": "true", "filters": filters})
        async for line in self._podman.lines(request):
            item = msgspec.json.decode(line)
            action = ACTIONS.get(item.get("Action", ""))
            if action is None:
                continue
            container = item["Actor"]["ID"]
            attributes = item["Actor"]["Attributes"]
            labels = event_labels(attributes)
            # Of other events it may be a label that the image's maker has chosen.
            code = int(attributes.get("containerExitCode") or 0) if action == "died" else 0
            if action == "died" and await self._ooms.killed(container, code):
                yield ContainerEvent(container, "oom", labels)
            if action == "removed":
                self._forget(container)
            yield ContainerEvent(container, action, labels)
        raise RuntimeUnavailable("podman ended its event stream")

    async def stats(self) -> Sequence[ContainerStats]:
        """Read the statistics from the cgroups' files."""
        running = [info for info in await self.list() if info.phase is ContainerPhase.RUNNING]
        found = [(info.id, await self._path(info.id)) for info in running]
        return [u for i, path in found if path and (u := self._cgroups.stats(i, path)) is not None]

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the sizes of the writable layers, with the volumes that their images declare."""
        sizes = {}
        for info in await self.list():
            with contextlib.suppress(ContainerNotFound):
                sizes[info.id] = await asyncio.to_thread(written_bytes, await self._inspect(info.id))
        return sizes

    async def remove_unused_volumes(self) -> None:
        """Remove anonymous volumes that no container has; one that gets a container meanwhile stays."""
        filters = msgspec.json.encode({"dangling": ["true"]}).decode()
        for volume in await self._podman.request(ApiRequest("GET", "/volumes/json", {"filters": filters})):
            if volume.get("Anonymous"):
                request = ApiRequest("DELETE", f"/volumes/{volume['Name']}", timeout=VOLUME_TIMEOUT)
                with contextlib.suppress(EngineApiError):
                    await self._podman.request(request)

    async def _check_handler(self, handler: str) -> None:
        """Refuse any OCI runtime but podman's own: its API cannot choose another for one container."""
        if not handler:
            return
        if not self._handler:
            about = await self._podman.call(lambda client: client.info())
            self._handler = Path(about["host"]["ociRuntime"]["name"]).name
        if handler != self._handler:
            raise RuntimeHandlerNotFound(handler)

    async def _joining(self, spec: ContainerSpec) -> ContainerSpec:
        """Return the spec with the namespaces of other containers as paths; raises InvalidContainerSpec when they do not run."""
        pid = await self._namespace(spec.pid_of, "pid")
        ipc = await self._namespace(spec.ipc_of, "ipc")
        return spec if (pid, ipc) == (spec.pid_of, spec.ipc_of) else replace(spec, pid_of=pid, ipc_of=ipc)

    async def _namespace(self, other: str, kind: str) -> str:
        """Return the path of a container's namespace; "" and "host" as they are."""
        if other in {"", "host"}:
            return other
        info = await self.inspect(other)
        if not info.pid:
            raise InvalidContainerSpec(f"container {other}, whose {kind} namespace is wanted, does not run")
        return f"/proc/{info.pid}/ns/{kind}"

    async def _create(self, body: dict[str, Any]) -> str:
        # Not podman-py's create(): it cannot say all that a pod needs, and asks a second time for the result.
        answer = await self._podman.request(
            ApiRequest("POST", "/containers/create", body=body, timeout=CHANGE_TIMEOUT)
        )
        identity = str(answer["Id"])
        self._unstarted[identity] = cgroup_path(str(body.get("cgroup_parent", "")), identity)
        self._removed.note(identity, body.get("labels") or {})
        return identity

    async def _info(self, item: dict[str, Any]) -> ContainerInfo:
        info = self._users.added_to(listed(item, oom_killed=False))
        if await self._is_doubtful(info):
            with contextlib.suppress(ContainerNotFound):
                info = await self.inspect(info.id)
        self._removed.note(info.id, info.labels)
        if info.phase is ContainerPhase.RUNNING and not self._ooms.watches(info.id):
            # Found running after our own restart: watch it from now on.
            path = await self._path(info.id)
            if path:
                self._ooms.arm(info.id, path)
        if info.phase is ContainerPhase.EXITED and await self._killed(info):
            info = replace(info, oom_killed=True)
        return info

    async def _is_doubtful(self, info: ContainerInfo) -> bool:
        """Tell whether podman's list may have missed a container's start or end."""
        if info.phase is ContainerPhase.RUNNING:
            path = await self._path(info.id)
            return bool(path) and not self._cgroups.processes(path)
        return info.phase is ContainerPhase.CREATED and self._starts.has(info.id)

    def _unseen(self, info: ContainerInfo, path: str) -> ContainerInfo:
        """Return the state of a container whose program was started, though podman says that it never was."""
        if self._cgroups.processes(path):
            return replace(info, phase=ContainerPhase.RUNNING)
        code, moment = self._starts.ended(info.id) or (SIGKILLED, info.created_at)
        return replace(info, phase=ContainerPhase.EXITED, exit_code=code, finished_at=float(int(moment)))

    async def _killed(self, info: ContainerInfo) -> bool:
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
        """Return the cgroup of a container that runs or is initialised; "" when it is neither any more."""
        if container not in self._paths:
            try:
                item = await self._details(container)
            except ContainerNotFound:
                return ""
            return self._cgroup(item)
        return self._paths[container]

    def _cgroup(self, item: dict[str, Any]) -> str:
        path = self._paths[item["Id"]] = cgroup_of(item)
        return path

    async def _details(self, container: str) -> dict[str, Any]:
        """Return podman's inspect data, having told it of a start or an end that it does not know of."""
        details = await self._inspect(container)
        if details["State"]["Status"] == INITIALIZED and self._starts.has(details["Id"]):
            # Its service died between the start and the note of it: started again, the program goes on as it is.
            await self._post(details["Id"], "start")
            details = await self._inspect(container)
        if self._processes.has_ended_unnoticed(details):
            self._starts.record_exit(details["Id"], SIGKILLED)
            details = await self._inspect(container)
        return details

    async def _inspect(self, container: str, *, again: bool = True) -> dict[str, Any]:
        try:
            details: dict[str, Any] = await self._podman.call(
                lambda client: client.containers.get(container).attrs
            )
        except EngineApiError as error:
            if again and "no such process" in str(error):
                # It ended while podman read its cgroup.
                return await self._inspect(container, again=False)
            raise port_error(error, container) from error
        return details

    async def _post(self, container: str, verb: str, *, body: object = None, patience: float = 0.0) -> None:
        """Change a container's state."""
        try:
            path = f"/containers/{container}/{verb}"
            await self._podman.send(ApiRequest("POST", path, body=body, timeout=CHANGE_TIMEOUT + patience))
        except EngineApiError as error:
            raise port_error(error, container) from error

    def _prune(self, running: set[str]) -> None:
        for container in [container for container in self._paths if container not in running]:
            del self._paths[container]

    def _forget(self, container: str) -> None:
        self._paths.pop(container, None)
        self._unstarted.pop(container, None)
        self._reported_oom.pop(container, None)
        self._users.forget(container)
        self._ooms.forget(container)
