"""Containers of Docker."""

import math
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from edgekube.lib.json_types import JsonObject
from edgekube.runtime.base import (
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
from edgekube.runtime.cgroups import Cgroups, slice_of
from edgekube.runtime.docker.connection import DockerSocket, json_lines
from edgekube.runtime.docker.logs import LogCopiers
from edgekube.runtime.docker.netns_helper import NetnsHelpers
from edgekube.runtime.docker.translate import (
    OWNER,
    callers_labels,
    container_info,
    create_body,
    helper_name,
    resources,
)
from edgekube.runtime.engine.connection import EngineApiError
from edgekube.runtime.podman.oom import SIGKILLED
from edgekube.runtime.podman.oom_score import clamp_oom_score, oom_score_floor
from edgekube.runtime.spec import ContainerSpec, ResourceLimits

ACTIONS = {"create": "created", "start": "started", "die": "died", "destroy": "removed"}
KILL_SECONDS = 60.0


class DockerContainers:
    """This node's containers. They have the label OWNER with a value that no maker of an image can guess."""

    def __init__(self, docker: DockerSocket, logs: LogCopiers, *, owner: str) -> None:
        self._docker = docker
        self._logs = logs
        self._owner = owner
        self._helpers = NetnsHelpers(docker)
        self._cgroups = Cgroups()
        self._floor = oom_score_floor()

    async def create(self, spec: ContainerSpec) -> str:
        """Create; Docker pulls nothing here."""
        settings = await self._docker.settings()
        if spec.handler and spec.handler not in settings["Runtimes"]:
            raise RuntimeHandlerNotFound(spec.handler)
        if settings["CgroupDriver"] == "systemd":
            spec = replace(spec, cgroup_parent=slice_of(spec.cgroup_parent))
        body = create_body(
            clamp_oom_score(spec, self._floor), owner=self._owner, seccomp=_profile(spec.security.seccomp)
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
        """Start one that never ran: Docker would run an ended one again."""
        item = await self._docker.inspect(container)
        if item["State"]["Status"] == "created":
            async with self._helpers.running_for(item):
                await self._docker.post(container, "start")
        await self.inspect(container)

    async def stop(self, container: str, *, grace: float) -> None:
        """Stop; Docker counts whole seconds."""
        await DockerSocket(self._docker.path, timeout=grace + KILL_SECONDS).post(
            container, f"stop?t={math.ceil(grace)}"
        )

    async def remove(self, container: str) -> None:
        """Remove, and the helper that an interrupted start has left."""
        with suppress(ContainerNotFound):
            item = await self._docker.inspect(container)
            await self._docker.remove(helper_name(item["Name"]))
            await self._docker.remove(item["Id"])
            await self._logs.forget(item["Id"])

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Change cgroup limits."""
        await self._docker.post(container, "update", body=resources(limits))

    async def list(self) -> Sequence[ContainerInfo]:
        """Return the containers with a pod's label."""
        return [container_info(item) for item in await self._inspect_all()]

    async def inspect(self, container: str) -> ContainerInfo:
        """Return one by id or name; the log of one that has ended is complete."""
        return container_info(await self._inspect(container))

    async def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield the events of this node's containers."""
        filters = {"type": ["container"], "event": tuple(ACTIONS), "label": [f"{OWNER}={self._owner}"]}
        answer = self._docker.stream(
            "GET", "/events", params={"filters": msgspec.json.encode(filters).decode()}
        )
        try:
            async with aclosing(json_lines(answer)) as items:
                async for item in items:
                    actor = item["Actor"]
                    action = ACTIONS[item["Action"]]
                    if action == "removed":
                        await self._logs.forget(actor["ID"])
                    labels = callers_labels(actor["Attributes"])
                    was_killed = action == "died" and actor["Attributes"].get("exitCode") == str(SIGKILLED)
                    if was_killed and await self._was_oom_killed(actor["ID"]):
                        yield ContainerEvent(actor["ID"], "oom", labels)
                    yield ContainerEvent(actor["ID"], action, labels)
        finally:
            self._docker.forget_settings()
        raise RuntimeUnavailable("docker ended its event stream")

    async def stats(self) -> Sequence[ContainerStats]:
        """Read the statistics from the cgroups' files."""
        running = [item for item in await self._inspect_all() if item["State"]["Running"]]
        return [found for item in running if (found := self._cgroups.stats(item["Id"], _cgroup(item)))]

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the sizes of the writable layers; Docker walks their files."""
        return {item["Id"]: item.get("SizeRw", 0) for item in await self._listed(size=1)}

    async def remove_unused_volumes(self) -> None:
        """Do nothing: a volume without a container may hold the data of somebody who uses Docker by hand."""

    async def _was_oom_killed(self, container: str) -> bool:
        """Docker's own "oom" passes on each of the kernel's notices, however many there are for one death."""
        try:
            return (await self.inspect(container)).oom_killed
        except ContainerNotFound:
            return False

    async def _listed(self, **params: int) -> Sequence[JsonObject]:
        filters = msgspec.json.encode({"label": [POD_UID_LABEL, f"{OWNER}={self._owner}"]}).decode()
        return (
            await self._docker.request(
                "GET", "/containers/json", params={"all": 1, "filters": filters, **params}
            )
            or ()
        )

    async def _inspect_all(self) -> Sequence[JsonObject]:
        """Docker's list has neither times nor exit codes."""
        found = []
        for item in await self._listed():
            with suppress(ContainerNotFound):
                found.append(await self._inspect(item["Id"]))
        return found

    async def _inspect(self, container: str) -> JsonObject:
        item = await self._docker.inspect(container)
        if (item["Config"]["Labels"] or {}).get(OWNER) != self._owner:
            raise ContainerNotFound(f"no container {container}")
        await self._logs.keep_up(item)
        return item


def _profile(seccomp: str) -> str:
    try:
        return Path(seccomp).read_text(encoding="utf-8") if seccomp.startswith("/") else seccomp
    except (OSError, ValueError) as error:
        raise InvalidContainerSpec(f"seccomp profile: {error}") from error


def _cgroup(item: JsonObject) -> str:
    parent = item["HostConfig"]["CgroupParent"] or "/docker"
    return f"/{parent}/docker-{item['Id']}.scope" if parent.endswith(".slice") else f"{parent}/{item['Id']}"
