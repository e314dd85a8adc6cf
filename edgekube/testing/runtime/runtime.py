"""Implements the container runtime interface on top of a FakeMachine."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from edgekube.host.runtime.base import (
    POD_UID_LABEL,
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntimeError,
    ContainerStats,
    ExecResult,
    HandlerInfo,
    ImageInfo,
    ImageNotFound,
    ImagePullError,
    InvalidContainerSpec,
    PullTooLarge,
    RegistryCredentials,
    RegistryUnavailable,
    RuntimeHandlerNotFound,
    RuntimeInfo,
    RuntimeUnavailable,
)
from edgekube.host.runtime.exec_sync import exec_in_session
from edgekube.host.runtime.spec import ContainerSpec, ResourceLimits
from edgekube.lib.oci.reference import parse_reference
from edgekube.lib.oci.saved_images import read_images
from edgekube.testing.runtime.machine import FakeContainer, FakeMachine, process_context
from edgekube.testing.runtime.process import FakeProcess
from edgekube.testing.runtime.shell import run

MAX_BUFFERED_CHUNKS = 65536
"""The maximum number of unread output chunks in a session. Further output is dropped."""

HANDLERS = ("fake", "hardened")
LIMITS = ("memory", "cpu_shares", "cpu_quota", "cpu_period", "pids")

STARTUP_ITERATIONS = 4
"""
The event loop iterations that a new process gets to install its signal handlers before `start` returns.

A simulated program is an arbitrary coroutine. Like a real process, it does not report when it is ready.
"""


class FakeSession:
    """An exec or attach session of a simulated process."""

    def __init__(self, process: FakeProcess, *, stdin: bool, owner: bool, close_stdin: bool = True) -> None:
        self._process = process
        self._stdin = stdin
        self._owner = owner
        self._close_stdin = close_stdin
        self._output: asyncio.Queue[tuple[int, bytes] | None] = asyncio.Queue()
        process.sinks.append(self._on_output)
        process.ended.add_done_callback(lambda _: self._output.put_nowait(None))

    async def write(self, data: bytes) -> None:
        """Write to the process's stdin."""
        if self._stdin and (data or self._close_stdin):
            self._process.feed(data)

    async def read(self) -> tuple[int, bytes] | None:
        """Return the process's next output as (channel number, data), or None at the end."""
        item = await self._output.get()
        if item is None:
            self._output.put_nowait(None)
        return item

    async def resize(self, width: int, height: int) -> None:
        """Set the terminal's size."""
        self._process.size = (width, height)

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code. An attach session always returns 0."""
        code = await asyncio.shield(self._process.ended)
        return code if self._owner else 0

    async def close(self) -> None:
        """Stop receiving the output of this exec or attach session. The process keeps running."""
        if self._on_output in self._process.sinks:
            self._process.sinks.remove(self._on_output)
        self._output.put_nowait(None)

    def _on_output(self, channel: int, data: bytes) -> None:
        if self._output.qsize() < MAX_BUFFERED_CHUNKS:
            self._output.put_nowait((channel, data))


class FakeContainers:
    """Manages the containers of a `FakeMachine`."""

    def __init__(self, machine: FakeMachine) -> None:
        self._machine = machine

    async def create(self, spec: ContainerSpec) -> str:
        """Create a container. An existing container with that name is replaced only if it never ran."""
        machine = self._machine
        machine.check("create")
        if spec.handler and spec.handler not in HANDLERS:
            raise RuntimeHandlerNotFound(spec.handler)
        image = machine.image(spec.image_id or spec.image)
        self._replace_unstarted(spec.name)
        for mount in spec.mounts:
            if mount.image:
                machine.image(mount.source)
        binds = (m.source for m in spec.mounts if not m.image)
        missing = next((source for source in binds if not Path(source).exists()), None)  # noqa: ASYNC240 - blocking is fine in a fake
        if missing is not None:
            raise InvalidContainerSpec(f"statfs {missing}: no such file or directory")
        info = ContainerInfo(
            id=machine.next_id(),
            name=spec.name,
            image=spec.image,
            image_id=image.info.id,
            phase=ContainerPhase.CREATED,
            labels=dict(spec.labels),
            created_at=machine.now(),
        )
        machine.containers[info.id] = FakeContainer(spec, info)
        machine.publish(machine.containers[info.id], "created")
        return info.id

    async def start(self, container: str) -> None:
        """Start a container unless it is already running."""
        self._machine.check("start")
        found = self._machine.container(container)
        if found.info.phase is not ContainerPhase.RUNNING:
            self._machine.start(found)
            for _ in range(STARTUP_ITERATIONS):
                await asyncio.sleep(0)

    async def stop(self, container: str, *, grace: float) -> None:
        """Send the stop signal, wait up to `grace` seconds, and then kill the container."""
        self._machine.check("stop")
        found = self._machine.container(container)
        process = found.process
        if process is None or found.info.phase is not ContainerPhase.RUNNING:
            return
        process.signal(found.spec.stop_signal or "SIGTERM")
        await asyncio.wait((process.ended,), timeout=grace)
        process.signal("SIGKILL")
        await asyncio.wait((process.ended,))

    async def remove(self, container: str) -> None:
        """Kill and remove a container. Do nothing if it does not exist."""
        self._machine.check("remove")
        try:
            found = self._machine.container(container)
        except ContainerNotFound:
            return
        if found.process is not None:
            found.process.signal("SIGKILL")
            await asyncio.wait((found.process.ended,))
        if self._machine.containers.pop(found.info.id, None) is not None:
            self._machine.publish(found, "removed")

    async def update(self, container: str, limits: ResourceLimits) -> None:
        """Change the limits of a running container."""
        self._machine.check("update")
        found = self._machine.container(container)
        if found.info.phase is not ContainerPhase.RUNNING:
            raise ContainerRuntimeError(f"container {container} is not running")
        changes = {name: value for name in LIMITS if (value := getattr(limits, name)) is not None}
        found.spec = replace(found.spec, limits=replace(found.spec.limits, **changes))
        if found.process is not None and limits.memory is not None:
            found.process.context = replace(found.process.context, memory=limits.memory)

    async def list(self) -> Sequence[ContainerInfo]:
        """Return all containers that belong to a pod."""
        self._machine.check("list")
        return [c.info for c in self._machine.containers.values() if POD_UID_LABEL in c.info.labels]

    async def inspect(self, container: str) -> ContainerInfo:
        """Return the status of a container by ID or name."""
        self._machine.check("inspect")
        return self._machine.container(container).info

    async def events(self) -> AsyncIterator[ContainerEvent]:
        """Yield container events as they occur."""
        self._machine.check("events")
        queue = self._machine.subscribe()
        try:
            while (event := await queue.get()) is not None:
                yield event
        finally:
            self._machine.unsubscribe(queue)
        raise RuntimeUnavailable("the event stream broke")

    async def stats(self) -> Sequence[ContainerStats]:
        """Return simulated statistics that grow with time."""
        self._machine.check("stats")
        now = self._machine.now()
        return [
            ContainerStats(
                id=c.info.id,
                cpu_ns=int((now - c.info.started_at) * 10_000_000),
                memory_bytes=c.working_set + (1 << 20),
                working_set_bytes=c.working_set,
                pids=1,
                rss_bytes=c.working_set,
                cache_bytes=1 << 20,
            )
            for c in self._machine.containers.values()
            if c.info.phase is ContainerPhase.RUNNING
        ]

    async def writable_layer_sizes(self) -> Mapping[str, int]:
        """Return the writable layer sizes that the test has set."""
        self._machine.check("writable_layer_sizes")
        return {c.info.id: c.layer for c in self._machine.containers.values()}

    async def remove_unused_volumes(self) -> None:
        """Do nothing, because fake containers have no volumes on disk."""
        self._machine.check("remove_unused_volumes")

    def _replace_unstarted(self, name: str) -> None:
        try:
            other = self._machine.container(name)
        except ContainerNotFound:
            return
        if other.info.phase is not ContainerPhase.CREATED:
            raise InvalidContainerSpec(f"the container name {name} is in use by {other.info.id}")
        del self._machine.containers[other.info.id]


class FakeSessions:
    """Provides exec and attach for the containers of a `FakeMachine`."""

    def __init__(self, machine: FakeMachine) -> None:
        self._machine = machine

    async def exec(self, container: str, command: Sequence[str], *, stdin: bool, tty: bool) -> FakeSession:
        """Start an additional simulated process in a running container.

        Args:
            command: A command that the fake shell or `FakeMachine.programs` provides.
            stdin: Whether the caller will write to the process's stdin.
            tty: Whether to simulate a terminal.
        """
        self._machine.check("exec")
        found = self._running(container)
        image = self._machine.image(found.info.image_id).info
        process = FakeProcess(tuple(command), process_context(found.spec, image), tty=tty, stdin=stdin)
        session = FakeSession(process, stdin=stdin, owner=True)
        process.start(lambda started: run(started, self._machine.programs))
        if found.process is not None:
            found.process.ended.add_done_callback(lambda _: process.signal("SIGKILL"))
        return session

    async def exec_sync(self, container: str, command: Sequence[str]) -> ExecResult:
        """Run a command in a container and wait for it to finish."""
        return await exec_in_session(self, container, command)

    async def attach(self, container: str, *, stdin: bool, tty: bool) -> FakeSession:  # noqa: ARG002 - required by the interface
        """Attach to the container's main process.

        Args:
            stdin: Whether the caller will write to the process's stdin.
            tty: Ignored, because the container's own setting applies.
        """
        self._machine.check("attach")
        found = self._running(container)
        if found.process is None:
            raise ContainerRuntimeError(f"container {container} has no process")
        return FakeSession(found.process, stdin=stdin, owner=False, close_stdin=found.spec.stdin_once)

    async def reopen_log(self, container: str) -> None:
        """Reopen the container's log file."""
        self._machine.check("reopen_log")
        found = self._running(container)
        if found.log is not None:
            found.log.reopen()

    def _running(self, container: str) -> FakeContainer:
        found = self._machine.container(container)
        if found.info.phase is not ContainerPhase.RUNNING:
            raise ContainerRuntimeError(f"container {container} is not running")
        return found


class FakeImages:
    """Manages the images of a `FakeMachine`."""

    def __init__(self, machine: FakeMachine) -> None:
        self._machine = machine

    async def inspect(self, image: str) -> ImageInfo:
        """Return an image by ID or name."""
        self._machine.check("inspect_image")
        return self._machine.image(image).info

    async def pull(
        self,
        image: str,
        credentials: RegistryCredentials | None = None,
        *,
        max_bytes: int | None = None,
        on_fallback: Callable[[str], None] = lambda _: None,  # noqa: ARG002 - deltas are not simulated
    ) -> str:
        """Simulate a pull and return the image ID, unless the test has configured the pull to fail.

        Args:
            credentials: Must match `FakeMachine.private` if the image is listed there.
            max_bytes: The download limit, which is compared with `FakeMachine.download_bytes`.
        """
        self._machine.check("pull")
        self._machine.pulls.append(image)
        tagged = image.partition("@")[0]
        for key in (image, tagged, image.partition("/")[0]):
            if key in self._machine.pull_errors:
                message = f"{image}: {self._machine.pull_errors[key]}"
                if key in self._machine.unreachable:
                    raise RegistryUnavailable(message, problem_reason="RegistryUnreachable")
                raise ImagePullError(message, problem_reason="ImageNotFound")
        if self._machine.private.get(tagged, credentials) != credentials:
            raise ImagePullError(f"{image}: unauthorized", problem_reason="ImageAccessDenied")
        if max_bytes is not None and self._machine.download_bytes.get(tagged, 0) > max_bytes:
            raise PullTooLarge(image)
        return self._machine.add_image(image)

    async def list(self) -> Sequence[ImageInfo]:
        """Return all images."""
        self._machine.check("list_images")
        return [image.info for image in self._machine.images.values()]

    async def remove(self, image: str) -> None:
        """Remove an image. Raise ContainerRuntimeError if a container uses it."""
        self._machine.check("remove_image")
        try:
            found = self._machine.image(image)
        except ImageNotFound:
            return
        if any(c.info.image_id == found.info.id for c in self._machine.containers.values()):
            raise ContainerRuntimeError(f"image {image} is in use by a container")
        del self._machine.images[found.info.id]

    async def remove_partial_downloads(self) -> None:
        """Do nothing, because a simulated pull never leaves partial data."""

    async def untag(self, name: str) -> None:
        """Remove a name from an image without deleting the image."""
        self._machine.check("remove_image")
        self._machine.untag(name)

    async def load(self, archive: Path) -> Sequence[str]:
        """Load the names and IDs of an archive's images. The layers are ignored."""
        self._machine.check("load")
        try:
            images = await asyncio.to_thread(read_images, archive)
        except (OSError, ValueError) as error:
            raise ContainerRuntimeError(str(error)) from error
        ids = {parse_reference(name).exact: image.id for image in images for name in image.names}
        for name, image_id in ids.items():
            self._machine.tag(image_id, name)
        return tuple(ids)


class FakeRuntime:
    """A container runtime that is backed by a FakeMachine.

    Several runtimes can share one machine, which simulates an agent before and after a restart.
    """

    def __init__(self, machine: FakeMachine | None = None) -> None:
        self.machine = machine or FakeMachine()
        self.containers = FakeContainers(self.machine)
        self.sessions = FakeSessions(self.machine)
        self.images = FakeImages(self.machine)

    async def inspect_handler(self, handler: str) -> HandlerInfo:
        """Return the OCI runtime of a handler, or raise InvalidContainerSpec."""
        if handler not in HANDLERS:
            raise RuntimeHandlerNotFound(handler)
        return HandlerInfo(is_gvisor=handler == "hardened")

    async def info(self) -> RuntimeInfo:
        """Return the runtime's name and version."""
        self.machine.check("info")
        return RuntimeInfo("fake", "1.0", HANDLERS)

    async def close(self) -> None:
        """Do nothing. The fake containers keep running after the runtime client is closed."""
