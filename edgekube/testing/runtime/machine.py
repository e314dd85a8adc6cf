"""The fake runtime's machine: containers and images, which outlive a client as real ones outlive an agent."""

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from edgekube.runtime.base import (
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
from edgekube.runtime.cri_log import CriLogWriter
from edgekube.runtime.spec import ContainerSpec
from edgekube.testing.runtime.process import FakeProcess, ProcessContext
from edgekube.testing.runtime.shell import Builtin, run

FIRST_PID = 5_000_000
"""Above the kernel's largest pid, so that nobody signals a real process by mistake."""
EVENTS = 10_000
"""Most events a subscriber may lag behind before its stream breaks."""

SCRIPTS = {
    "fake/sleep": ("sh", "-c", "trap 'exit 0' TERM; sleep infinity"),
    "fake/stubborn": ("sleep", "infinity"),
}


def default_command(image: str) -> tuple[str, ...]:
    """Return the command of an image: `fake/exit:N` ends with N at once; all others sleep until SIGTERM."""
    name, _, tag = image.rpartition(":") if ":" in image.rpartition("/")[2] else (image, "", "")
    if name == "fake/exit":
        return ("sh", "-c", f"exit {tag or 0}")
    return SCRIPTS.get(name, SCRIPTS["fake/sleep"])


@dataclass(slots=True)
class FakeContainer:
    """A container: its specification and its current state."""

    spec: ContainerSpec
    info: ContainerInfo
    process: FakeProcess | None = None
    log: CriLogWriter | None = None
    layer: int = 0
    """Bytes it has written into its own layer."""
    working_set: int = 3 << 20


@dataclass(frozen=True, slots=True)
class FakeImage:
    """An image and its default command."""

    info: ImageInfo
    command: tuple[str, ...]


@dataclass(slots=True)
class FakeMachine:
    """
    Containers, images and the ways to break them.

    `down` makes every call raise RuntimeUnavailable; `failures["create"].append(InvalidContainerSpec("…"))`
    makes the next create fail (also start, stop, remove, exec, pull …); images in `pull_errors`
    (by name, or host[:port] of the registry) cannot be pulled; `programs` adds commands to the shell.
    """

    now: Callable[[], float] = time.time
    programs: dict[str, Builtin] = field(default_factory=dict)
    download_bytes: dict[str, int] = field(default_factory=dict)
    """What pulling an image takes."""
    pull_errors: dict[str, str] = field(default_factory=lambda: {"127.0.0.1:1": "connection refused"})
    away: set[str] = field(default_factory=set)
    """Those of `pull_errors` where the registry cannot be reached."""
    private: dict[str, RegistryCredentials] = field(default_factory=dict)
    """Images by name that are pulled with this login only."""
    pulls: list[str] = field(default_factory=list)
    failures: dict[str, deque[ContainerRuntimeError]] = field(default_factory=dict)
    containers: dict[str, FakeContainer] = field(default_factory=dict)
    images: dict[str, FakeImage] = field(default_factory=dict)
    """By id."""
    _down: bool = False
    _subscribers: list[asyncio.Queue[ContainerEvent | None]] = field(default_factory=list)
    _ids: "itertools.count[int]" = field(default_factory=lambda: itertools.count(1))

    @property
    def down(self) -> bool:
        """Whether the service does not answer."""
        return self._down

    @down.setter
    def down(self, value: bool) -> None:
        self._down = value
        if value:
            for queue in self._subscribers:
                _put(queue, None)

    def fail(self, verb: str, error: ContainerRuntimeError) -> None:
        """Make the next call of `verb` (a method's name) raise `error`."""
        self.failures.setdefault(verb, deque()).append(error)

    def check(self, verb: str) -> None:
        """Raise the error that `fail` planned for `verb`."""
        if self._down:
            raise RuntimeUnavailable("the runtime's service does not answer")
        planned = self.failures.get(verb)
        if planned:
            raise planned.popleft()

    def next_id(self) -> str:
        """Return a new id, as long as a real one."""
        return f"{next(self._ids):064x}"

    def container(self, key: str) -> FakeContainer:
        """Find by id or name; raises ContainerNotFound."""
        found = self.containers.get(key)
        if found is None:
            found = next((c for c in self.containers.values() if c.spec.name == key), None)
        if found is None:
            raise ContainerNotFound(f"no container {key}")
        return found

    def image(self, key: str) -> FakeImage:
        """Find by id or name; raises ImageNotFound."""
        named = key if ":" in key.rpartition("/")[2] or "@" in key else f"{key}:latest"
        for image in self.images.values():
            if image.info.id == key.removeprefix("sha256:") or named in (
                *image.info.names,
                *image.info.digests,
            ):
                return image
        raise ImageNotFound(f"{key}: image not known")

    def add_image(
        self, name: str, *, command: tuple[str, ...] = (), user: str = "", size: int = 1 << 20
    ) -> str:
        """Put an image on the machine; return its id. Again is harmless."""
        named = name if ":" in name.rpartition("/")[2] or "@" in name else f"{name}:latest"
        try:
            return self.image(named).info.id
        except ImageNotFound:
            identity = self.next_id()
            digest = f"{named.rpartition(':')[0]}@sha256:{identity}"
            info = ImageInfo(id=identity, names=(named,), digests=(digest,), size=size, user=user)
            self.images[identity] = FakeImage(info, command or default_command(name))
            return identity

    def tag(self, image_id: str, name: str) -> None:
        """Move a full name to the image with this ID, and create that image if it does not exist."""
        self.untag(name)
        image = self.images.get(image_id) or FakeImage(
            ImageInfo(id=image_id, names=(), size=1 << 20), default_command(name)
        )
        self._set_names(image, (*image.info.names, name))

    def untag(self, name: str) -> None:
        """Remove a full name from the image that has it, if there is one."""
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
        """Kill a running container as the out-of-memory killer does."""
        process = self.container(key).process
        if process is not None:
            process.oom = True
            process.signal("SIGKILL")

    def end(self, key: str, code: int) -> None:
        """Make a running container's process end by itself with `code`."""
        process = self.container(key).process
        if process is not None:
            process.finish(code)

    def power_off(self) -> None:
        """End every process without an event, as a power cut does."""
        for container in self.containers.values():
            if container.process is not None and not container.process.ended.done():
                container.process.finish(137)

    def publish(self, container: FakeContainer, action: str) -> None:
        """Send an event to every subscriber."""
        for queue in self._subscribers:
            _put(queue, ContainerEvent(container.info.id, action, container.info.labels))

    def subscribe(self) -> "asyncio.Queue[ContainerEvent | None]":
        """Return a queue of the events from now on; None means the stream broke."""
        queue: asyncio.Queue[ContainerEvent | None] = asyncio.Queue(maxsize=EVENTS)
        self._subscribers.append(queue)
        return queue

    def unsubscribe(self, queue: "asyncio.Queue[ContainerEvent | None]") -> None:
        """Forget a subscriber."""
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
    """Return the context of a process in a container of `spec`."""
    mounts: Mapping[str, tuple[Path, bool]] = {m.target: (Path(m.source), m.read_only) for m in spec.mounts}
    return ProcessContext(
        env=spec.env,
        user=spec.security.user or image.user,
        hostname=spec.hostname or spec.name,
        read_only_root=spec.security.read_only_root,
        mounts=mounts,
        memory=spec.limits.memory,
    )


def _put(queue: "asyncio.Queue[ContainerEvent | None]", event: ContainerEvent | None) -> None:
    """Add; a subscriber that lags too far behind loses its stream and must list again."""
    if queue.full():
        while not queue.empty():
            queue.get_nowait()
        event = None
    queue.put_nowait(event)
