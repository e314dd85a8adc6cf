"""Reads podman's container events.

An open event stream would keep podman's service running. The agent therefore reads the events of its own
podman from the file to which every podman process appends them. This includes the cleanup process that conmon
runs when a container exits. The stream is used only if there is no such file.
"""

from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Literal

import msgspec

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.lib.filesystem.inotify import watch_files
from edgekube.lib.formats.decoding import MalformedData, decode_json


class PodmanEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event in the format of podman's event log. See libpod/events/config.go in podman."""

    kind: Literal["container", "image", "network", "pod", "system", "volume"] = msgspec.field(name="Type")
    action: str = msgspec.field(name="Status")
    id: str = msgspec.field(name="ID", default="")
    labels: Mapping[str, str] | None = msgspec.field(name="Attributes", default=None)
    exit_code: int = msgspec.field(name="ContainerExitCode", default=0)


LOST = PodmanEvent(kind="container", action="lost")
"""Stands for events that podman has written but that cannot be read."""
ACTIONS = {"create": "created", "start": "started", "died": "died", "oom": "oom", "remove": "removed"}
"""The action of a ContainerEvent for each of podman's actions that changes a container's phase."""
IGNORED_ACTIONS = ("init", "attach", "kill", "stop", "cleanup", "mount", "unmount", "sync", "update")


class EventLog:
    """The event log of the podman service that `PodmanService` runs at `socket`."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket
        self._file = socket.parent / "tmp" / "events" / "events.log"

    def version(self) -> tuple[int, ...]:
        """Return a value that changes with every event and every failure of the service, or () if unknown."""
        try:
            log = self._file.stat()
            return *self._socket_version(), log.st_ino, log.st_size
        except OSError:
            return ()

    async def follow(self) -> AsyncIterator[PodmanEvent]:
        """Yield new container events as podman writes them, and LOST where some may be missing.

        Raises:
            RuntimeUnavailable: The log is unreadable, or the service has failed. A service that fails may
                have changed a container without writing the event.
        """
        try:
            with watch_files(self._file.parent, self._socket) as changed:
                socket_version = self._socket_version()
                tail = _Tail(self._file)
                tail.read_new_lines()
                while self._socket_version() == socket_version:
                    changed.clear()
                    for event in _container_events(tail.read_new_lines()):
                        yield event
                    await changed.wait()
        except OSError as error:
            raise RuntimeUnavailable(f"cannot follow podman's events: {error}") from error
        raise RuntimeUnavailable("podman's service has failed")

    def _socket_version(self) -> tuple[int, int]:
        """Identify the service's socket, which `PodmanService` replaces after each failure."""
        socket = self._socket.stat()
        return socket.st_ino, socket.st_ctime_ns


class _Tail:
    """Reads the lines that are appended to podman's event log.

    When the log is full, podman replaces it with its newer half. Every line has a time in nanoseconds, so the
    last line that was read marks the position in the new file.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._offset = 0
        self._last_line = b""

    def read_new_lines(self) -> list[bytes]:
        """Return the complete new lines. An empty first item means that unread lines may be missing."""
        gap = []
        with self._path.open("rb") as file:
            file.seek(self._offset - len(self._last_line))
            if file.read(len(self._last_line)) != self._last_line:
                file.seek(0)
                start = file.read().find(self._last_line)
                if start < 0:
                    gap = [b""]
                    self._last_line = b""
                self._offset = file.seek(max(start, 0) + len(self._last_line))
            lines = file.readlines()
        if lines and not lines[-1].endswith(b"\n"):
            lines.pop()  # Podman is still writing this line.
        if lines:
            self._offset += sum(map(len, lines))
            self._last_line = lines[-1]
        return gap + lines


def _container_events(lines: list[bytes]) -> Iterator[PodmanEvent]:
    for line in lines:
        try:
            event = decode_json(line, PodmanEvent)
        except MalformedData:
            # On a full tmpfs, podman writes only a part of a line. The next event then continues that line.
            event = LOST
        if event.kind == "container" and event.action not in IGNORED_ACTIONS:
            yield event if event.id and event.action in ACTIONS else LOST
