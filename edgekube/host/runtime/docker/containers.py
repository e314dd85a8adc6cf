"""Creates, starts, stops and inspects containers with Docker."""

import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from edgekube.host.runtime.base import (
    POD_UID_LABEL,
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerStats,
    ImageNotFound,
    InvalidContainerSpec,
    RuntimeHandlerNotFound,
    RuntimeUnavailable,
)
from edgekube.host.runtime.cgroups import Cgroups, slice_of
from edgekube.host.runtime.docker.connection import DockerSocket, json_lines
from edgekube.host.runtime.docker.logs import LogCopiers
from edgekube.host.runtime.docker.netns_helper import NetnsHelpers
from edgekube.host.runtime.docker.translate import (
    OWNER_LABEL,
    container_info,
    create_body,
    helper_name,
    resources,
    strip_internal_labels,
)
from edgekube.host.runtime.engine.connection import EngineApiError
from edgekube.host.runtime.kubernetes_defaults import read_node_defaults
from edgekube.host.runtime.podman.oom import SIGKILLED
from edgekube.host.runtime.podman.oom_score import clamp_oom_score, oom_score_floor
from edgekube.host.runtime.spec import ContainerSpec, ResourceLimits
from edgekube.lib.json_types import JsonObject

ACTIONS = {"create": "created", "start": "started", "die": "died", "destroy": "removed"}
KILL_TIMEOUT_SECONDS = 60.0


class DockerContainers:
    """Manages the Docker containers that belong to this node.

    These containers carry the OWNER_LABEL label. Its value is random, so an image author cannot forge it.
    """

    def __init__(self, docker: DockerSocket, logs: LogCopiers, *, owner: str) -> None:
        self._docker = docker
        self._logs = logs
        self._owner = owner
        self._helpers = NetnsHelpers(docker)
        self._cgroups = Cgroups()
        self._oom_score_floor = oom_score_floor()

    async def create(self, spec: ContainerSpec) -> str:
        """Create a container and return its ID. The image must already be on the node."""
        settings = await self._docker.settings()
        if spec.handler and spec.handler not in settings["Runtimes"]:
            raise RuntimeHandlerNotFound(spec.handler)
        if settings["CgroupDriver"] == "systemd":
            spec = replace(spec, cgroup_parent=slice_of(spec.cgroup_parent))
        body = create_body(
            clamp_oom_score(spec, self._oom_score_floor),
            owner=self._owner,
            seccomp=_read_seccomp_profile(spec.security.seccomp),
            defaults=read_node_defaults(self._cgroups),
        )
        with suppress(ContainerNotFound):
            if (await self._docker.inspect(spec.name))["State"]["Status"] == "created":
                await self.remove(spec.name)
        try:
            return str(
                (
                    await self._docker.request(
                        "POST", "/containers/create", params={"name": spec.name}, body=body
                    )
                )["Id"]
            )
        except EngineApiError as error:
            raise (ImageNotFound if error.status == 404 else InvalidContainerSpec)(str(error)) from error

    async def start(self, container: str) -> None:
        """Start a container only if it has never run, because Docker would restart an exited one."""
        item = await self._docker.inspect(container)
        if item["State"]["Status"] == "created":
            async with self._helpers.running_for(item):
                await self._docker.post(container, "start")
            # Docker's API cannot set these files. They do not exist if the container has already exited.
            for name, value in read_node_defaults(self._cgroups).cgroup_files.items():
                with suppress(OSError):
                    (self._cgroups.folder("memory", _cgroup_path(item)) / name).write_text(value)
        await self.inspect(container)

    async def stop(self, container: str, *, grace: float) -> None:
        """Stop a container. The grace period is rounded up, because Docker accepts only whole seconds."""
        await DockerSocket(self._docker.path, timeout=grace + KILL_TIMEOUT_SECONDS).post(
            container, f"stop?t={math.ceil(grace)}"
        )

    async def remove(self, container: str) -> None:
        """Remove a container, and its network namespace helper container if a failed start left one."""
        with suppress(ContainerNotFound):
            item = await self._docker.inspect(container)
            await self._docker.remove(helper_name(item["Name"]))
            await self._docker.remove(item["Id"])
            await self._logs.forget(item["Id"])

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Change the cgroup limits of a container."""
        await self._docker.post(container, "update", body=resources(limits))

    async def list(self) -> Sequence[ContainerInfo]:
        """Return the containers of all pods on this node."""
        return [container_info(item) for item in await self._inspect_all()]

    async def inspect(self, container: str) -> ContainerInfo:
        """Return the status of a container by ID or name. If it has exited, finish copying its log first."""
        return container_info(await self._inspect(container))

    async def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield the events of this node's containers."""
        filters = {"type": ["container"], "event": tuple(ACTIONS), "label": [f"{OWNER_LABEL}={self._owner}"]}
        response = self._docker.stream(
            "GET", "/events", params={"filters": msgspec.json.encode(filters).decode()}
        )
        try:
            async with aclosing(json_lines(response)) as items:
                async for item in items:
                    actor = item["Actor"]
                    action = ACTIONS[item["Action"]]
                    if action == "removed":
                        await self._logs.forget(actor["ID"])
                    labels = strip_internal_labels(actor["Attributes"])
                    was_killed = action == "died" and actor["Attributes"].get("exitCode") == str(SIGKILLED)
                    if was_killed and await self._was_oom_killed(actor["ID"]):
                        yield ContainerEvent(actor["ID"], "oom", labels)
                    yield ContainerEvent(actor["ID"], action, labels)
        finally:
            self._docker.clear_cached_settings()
        raise RuntimeUnavailable("docker ended its event stream")

    async def stats(self) -> Sequence[ContainerStats]:
        """Read the resource usage of the running containers from their cgroup files."""
        running = [item for item in await self._inspect_all() if item["State"]["Running"]]
        return [found for item in running if (found := self._cgroups.stats(item["Id"], _cgroup_path(item)))]

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the size in bytes of each container's writable layer. Docker scans all files for this."""
        return {item["Id"]: item.get("SizeRw", 0) for item in await self._list_containers(size=1)}

    async def remove_unused_volumes(self) -> None:
        """Do nothing, because an unused volume may belong to someone who uses Docker directly."""

    async def _was_oom_killed(self, container: str) -> bool:
        """Return whether the OOM killer killed the container.

        Docker's own "oom" event is not used. It is sent for every kernel notification, and one kill can cause
        several.
        """
        try:
            return (await self.inspect(container)).oom_killed
        except ContainerNotFound:
            return False

    async def _list_containers(self, **params: int) -> Sequence[JsonObject]:
        filters = msgspec.json.encode({"label": [POD_UID_LABEL, f"{OWNER_LABEL}={self._owner}"]}).decode()
        return (
            await self._docker.request(
                "GET", "/containers/json", params={"all": 1, "filters": filters, **params}
            )
            or ()
        )

    async def _inspect_all(self) -> Sequence[JsonObject]:
        """Inspect each container, because Docker's container list has no times or exit codes."""
        found = []
        for item in await self._list_containers():
            with suppress(ContainerNotFound):
                found.append(await self._inspect(item["Id"]))
        return found

    async def _inspect(self, container: str) -> JsonObject:
        item = await self._docker.inspect(container)
        if (item["Config"]["Labels"] or {}).get(OWNER_LABEL) != self._owner:
            raise ContainerNotFound(f"no container {container}")
        await self._logs.sync_log(item)
        return item


def _read_seccomp_profile(seccomp: str) -> str:
    """Return the contents of a seccomp profile if `seccomp` is a path, and otherwise `seccomp` itself."""
    try:
        return Path(seccomp).read_text(encoding="utf-8") if seccomp.startswith("/") else seccomp
    except (OSError, ValueError) as error:
        raise InvalidContainerSpec(f"cannot read the seccomp profile: {error}") from error


def _cgroup_path(item: JsonObject) -> str:
    parent = item["HostConfig"]["CgroupParent"] or "/docker"
    return f"/{parent}/docker-{item['Id']}.scope" if parent.endswith(".slice") else f"{parent}/{item['Id']}"
