"""Holds the containers and images of the fake runtime.

This state outlives a runtime client, just as real containers outlive an agent.
"""

import asyncio
import hashlib
import itertools
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from edgekube.host.runtime.base import (
    ContainerEvent,
    ContainerInfo,
    ContainerNotFound,
    ContainerPhase,
    ContainerRuntimeError,
    ImageInfo,
    ImageNotFound,
    RegistryCredentials,
    RuntimeUnavailable,
)
from edgekube.host.runtime.cri_log import CriLogWriter
from edgekube.host.runtime.spec import ContainerSpec
from edgekube.lib.oci.reference import parse_reference
from edgekube.testing.runtime.process import FakeProcess, ProcessContext
from edgekube.testing.runtime.shell import Builtin, run

FIRST_PID = 5_000_000
"""Fake PIDs start above the kernel's largest PID, so that no real process is signaled by mistake."""
MAX_QUEUED_EVENTS = 10_000
"""The maximum number of queued events per subscriber. Beyond that, the subscriber's stream breaks."""

SCRIPTS = {
    "fake/sleep": ("sh", "-c", "trap 'exit 0' TERM; sleep infinity"),
    "fake/stubborn": ("sleep", "infinity"),
}


def default_command(image: str) -> tuple[str, ...]:
    """Return the default command of a fake image.

    `fake/exit:N` exits immediately with code N, and `fake/stubborn` has no SIGTERM handler. All other images
    sleep until they receive SIGTERM.
    """
    name, _, tag = image.rpartition(":") if ":" in image.rpartition("/")[2] else (image, "", "")
    if name == "fake/exit":
        return ("sh", "-c", f"exit {tag or 0}")
    return SCRIPTS.get(name, SCRIPTS["fake/sleep"])


@dataclass(slots=True)
class FakeContainer:
    """The specification and current state of a fake container."""

    spec: ContainerSpec
    info: ContainerInfo
    process: FakeProcess | None = None
    log: CriLogWriter | None = None
    layer: int = 0
    """The size of the container's writable layer in bytes."""
    working_set: int = 3 << 20


@dataclass(frozen=True, slots=True)
class FakeImage:
    """An image and its default command."""

    info: ImageInfo
    command: tuple[str, ...]


@dataclass(slots=True)
class FakeMachine:
    """The containers and images of a fake node, with hooks for injecting failures.

    - Set `down` to make every call raise RuntimeUnavailable.
    - Call `fail("create", error)` to make the next create fail. The same works for start, stop, remove, exec,
      pull and other methods.
    - Add an image name or a registry's `host[:port]` to `pull_errors` to make its pulls fail.
    - Add entries to `programs` to give the fake shell more commands.
    """

    now: Callable[[], float] = time.time
    programs: dict[str, Builtin] = field(default_factory=dict)
    download_bytes: dict[str, int] = field(default_factory=dict)
    """The number of bytes that a pull downloads, by image name."""
    pull_errors: dict[str, str] = field(default_factory=lambda: {"127.0.0.1:1": "connection refused"})
    unreachable: set[str] = field(default_factory=set)
    """The keys of `pull_errors` whose registry is unreachable."""
    private: dict[str, RegistryCredentials] = field(default_factory=dict)
    """The credentials that are required to pull each private image, by image name."""
    pulls: list[str] = field(default_factory=list)
    failures: dict[str, deque[ContainerRuntimeError]] = field(default_factory=dict)
    containers: dict[str, FakeContainer] = field(default_factory=dict)
    images: dict[str, FakeImage] = field(default_factory=dict)
    """The images by ID."""
    _down: bool = False
    _subscribers: list[asyncio.Queue[ContainerEvent | None]] = field(default_factory=list)
    _ids: "itertools.count[int]" = field(default_factory=lambda: itertools.count(1))

    @property
    def down(self) -> bool:
        """Whether the runtime service is simulated as unavailable."""
        return self._down

    @down.setter
    def down(self, value: bool) -> None:
        self._down = value
        if value:
            for queue in self._subscribers:
                _put(queue, None)

    def fail(self, method: str, error: ContainerRuntimeError) -> None:
        """Make the next call of the named runtime method raise `error`."""
        self.failures.setdefault(method, deque()).append(error)

    def check(self, method: str) -> None:
        """Raise an error if the fake runtime is down or a test has queued a failure for `method`."""
        if self._down:
            raise RuntimeUnavailable("the runtime's service does not answer")
        planned = self.failures.get(method)
        if planned:
            raise planned.popleft()

    def next_id(self) -> str:
        """Return a new ID that has the length of a real container ID."""
        return f"{next(self._ids):064x}"

    def container(self, key: str) -> FakeContainer:
        """Return a container by ID or name. Raise ContainerNotFound if it does not exist."""
        found = self.containers.get(key)
        if found is None:
            found = next((c for c in self.containers.values() if c.spec.name == key), None)
        if found is None:
            raise ContainerNotFound(f"no container {key}")
        return found

    def image(self, key: str) -> FakeImage:
        """Return an image by ID or name. Raise ImageNotFound if it does not exist."""
        full_name = key if ":" in key.rpartition("/")[2] or "@" in key else f"{key}:latest"
        for image in self.images.values():
            if image.info.id == key.removeprefix("sha256:") or full_name in (
                *image.info.names,
                *image.info.digests,
            ):
                return image
        raise ImageNotFound(f"{key}: image not known")

    def add_image(self, name: str, *, size: int = 1 << 20) -> str:
        """Add an image to the machine unless it already exists, and return its ID.

        Args:
            name: The image name. The tag defaults to `latest`.
            size: The image size in bytes.
        """
        full_name = name if ":" in name.rpartition("/")[2] or "@" in name else f"{name}:latest"
        try:
            return self.image(full_name).info.id
        except ImageNotFound:
            image_id = self.next_id()
            # As with a registry, an image has the same digest on every machine.
            reference = parse_reference(name)
            content = reference.digest or f"sha256:{hashlib.sha256(reference.exact.encode()).hexdigest()}"
            digest = f"{reference.repository}@{content}"
            info = ImageInfo(id=image_id, names=(full_name,), digests=(digest,), size=size)
            self.images[image_id] = FakeImage(info, default_command(name.partition("@")[0]))
            return image_id

    def tag(self, image_id: str, name: str) -> None:
        """Give a fully qualified image name to the image with this ID.

        The name is removed from any other image. The image is created if it does not exist.
        """
        self.untag(name)
        image = self.images.get(image_id) or FakeImage(
            ImageInfo(id=image_id, names=(), size=1 << 20), default_command(name)
        )
        self._set_names(image, (*image.info.names, name))

    def untag(self, name: str) -> None:
        """Remove a fully qualified image name from the image that has it, if there is one."""
        for image in tuple(self.images.values()):
            if name in image.info.names:
                self._set_names(image, tuple(each for each in image.info.names if each != name))

    def _set_names(self, image: FakeImage, names: tuple[str, ...]) -> None:
        digests = tuple(dict.fromkeys(f"{name.rpartition(':')[0]}@sha256:{image.info.id}" for name in names))
        self.images[image.info.id] = FakeImage(
            replace(image.info, names=names, digests=digests), image.command
        )

    def start(self, container: FakeContainer) -> None:
        """Run the container's process."""
        spec = container.spec
        image = self.image(spec.image_id or spec.image)
        argv = (spec.command + (spec.args or ())) if spec.command else (spec.args or image.command)
        process = FakeProcess(argv, process_context(spec, image.info), tty=spec.tty, stdin=spec.stdin)
        container.process = process
        spec.log_path.parent.mkdir(parents=True, exist_ok=True)
        log = container.log = CriLogWriter(spec.log_path)
        process.sinks.append(lambda channel, data: log.write(channel, data, self.now()))
        container.info = replace(
            container.info,
            phase=ContainerPhase.RUNNING,
            started_at=self.now(),
            pid=FIRST_PID + int(container.info.id, 16),
            exit_code=0,
            oom_killed=False,
        )
        self.publish(container, "started")
        process.ended.add_done_callback(lambda _: self._died(container))
        process.start(lambda started: run(started, self.programs))

    def oom_kill(self, key: str) -> None:
        """Kill a running container as the OOM killer would."""
        process = self.container(key).process
        if process is not None:
            process.oom = True
            process.signal("SIGKILL")

    def end(self, key: str, code: int) -> None:
        """Make a running container's process exit with `code`. `key` is the container's ID or name."""
        process = self.container(key).process
        if process is not None:
            process.finish(code)

    def power_off(self) -> None:
        """Terminate every container process, as a reboot would. Unlike a power cut, this loses no data."""
        for container in self.containers.values():
            if container.process is not None and not container.process.ended.done():
                container.process.finish(137)

    def publish(self, container: FakeContainer, action: str) -> None:
        """Send a container event with the given `action` to every subscriber."""
        for queue in self._subscribers:
            _put(queue, ContainerEvent(container.info.id, action, container.info.labels))

    def subscribe(self) -> "asyncio.Queue[ContainerEvent | None]":
        """Return a queue that receives all future container events.

        None in the queue means that the event stream broke.
        """
        queue: asyncio.Queue[ContainerEvent | None] = asyncio.Queue(maxsize=MAX_QUEUED_EVENTS)
        self._subscribers.append(queue)
        return queue

    def unsubscribe(self, queue: "asyncio.Queue[ContainerEvent | None]") -> None:
        """Stop sending container events to a subscriber's queue."""
        self._subscribers.remove(queue)

    def _died(self, container: FakeContainer) -> None:
        process = container.process
        if process is None:
            return
        container.info = replace(
            container.info,
            phase=ContainerPhase.EXITED,
            pid=0,
            finished_at=self.now(),
            exit_code=process.ended.result(),
            oom_killed=process.oom,
        )
        if container.log is not None:
            container.log.close()
            container.log = None
        if process.oom:
            self.publish(container, "oom")
        self.publish(container, "died")


def process_context(spec: ContainerSpec, image: ImageInfo) -> ProcessContext:
    """Return the environment, user, mounts and limits for a process in the container `spec`."""
    mounts: Mapping[str, tuple[Path, bool]] = {m.target: (Path(m.source), m.read_only) for m in spec.mounts}
    return ProcessContext(
        env={"HOSTNAME": spec.hostname or spec.name, **spec.env},
        user=spec.security.user or image.user,
        hostname=spec.hostname or spec.name,
        read_only_root=spec.security.read_only_root,
        mounts=mounts,
        memory=spec.limits.memory,
    )


def _put(queue: "asyncio.Queue[ContainerEvent | None]", event: ContainerEvent | None) -> None:
    """Queue a container event for a subscriber.

    If the queue is full, its contents are replaced with None, which makes the subscriber list all containers
    again.
    """
    if queue.full():
        while not queue.empty():
            queue.get_nowait()
        event = None
    queue.put_nowait(event)
