"""Reboots the machine when an annotation on its Node contains the current boot ID.

The boot ID changes with the reboot, so each request causes only one reboot. If the reboot fails, the
request stays on the Node. The agent tries again only when the request changes.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from edgekube.api.edge.board_annotations import REBOOT_ANNOTATION, REBOOT_TIME_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.filesystem.files import write_unsynced
from edgekube.lib.process.programs import run_program
from edgekube.lib.tasks import time_limit
from edgekube.protocol.wire import MAX_MESSAGE_LENGTH

TIMEOUT_SECONDS = 90.0


def reboot_command() -> Sequence[str]:
    """Return the command that reboots this machine, or () if the agent is not a systemd service.

    An agent that is not a service may run in namespaces that only simulate a node, as with `edgekube up`. It
    must not reboot the host.
    """
    is_service = os.getppid() == 1 and os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
    return ("systemctl", "reboot") if is_service and Path("/proc/1/comm").read_text() == "systemd\n" else ()


class Rebooter:
    """Waits for reboot requests on the Node, and runs the reboot command for each one.

    Args:
        name: The name of this node.
        boot_id: The current boot ID, which the annotation must match.
        command: The reboot command. If it is empty, a request only produces a RebootFailed event.
        failure_file: The file that records the last failed request. Without it, a restart of the agent would
            repeat that request and reboot the machine unexpectedly.
        record_event: Records a node event, given the reason, the message and the keyword `warning`.
        report_failure: Reports a new value for REBOOT_FAILURE_ANNOTATION.
    """

    def __init__(
        self,
        nodes: Lister[core_v1.Node],
        name: str,
        *,
        boot_id: str,
        command: Sequence[str],
        failure_file: Path,
        record_event: Callable[..., None],
        report_failure: Callable[[str], None],
    ) -> None:
        self._name = name
        self._boot_id = boot_id
        self._command = command
        self._failure_file = failure_file
        self._record_event = record_event
        self._report_failure = report_failure
        self._requested = asyncio.Event()
        self._pending = b""
        self._failed = b""
        with suppress(OSError):
            self._failed = failure_file.read_bytes()
        nodes.subscribe(self._node_changed)

    def _request_of(self, node: core_v1.Node | None) -> bytes:
        """Return a value that identifies a Node's request to end this boot, or b"" if it has none."""
        annotations = node.metadata.annotations if node and node.metadata.name == self._name else {}
        if not self._boot_id or annotations.get(REBOOT_ANNOTATION) != self._boot_id:
            return b""
        return f"{self._boot_id} {annotations.get(REBOOT_TIME_ANNOTATION, '')}".encode()

    def _node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        request = self._request_of(new)
        if request and request != (self._failed if old is None else self._request_of(old)):
            self._pending = request
            self._requested.set()

    async def run(self) -> None:
        """Handle requests until canceled."""
        while True:
            await self._requested.wait()
            attempted = self._pending
            failure = "the agent is not a systemd service on this machine. Set it up with edgekube install"
            if self._command:
                self._record_event(
                    "Rebooting", f"Rebooting, as the annotation {REBOOT_ANNOTATION} requests", warning=False
                )
                failure = await _run(self._command)
            if failure:
                self._failed = attempted
                with suppress(OSError):
                    await asyncio.to_thread(write_unsynced, self._failure_file, self._failed)
                message = f"Cannot reboot: {failure}"
                self._record_event("RebootFailed", message, warning=True)
                request_time = attempted.decode().partition(" ")[2]
                self._report_failure(f"{request_time} {message}"[:MAX_MESSAGE_LENGTH])
            if self._pending == attempted:
                self._requested.clear()


async def _run(command: Sequence[str]) -> str:
    """Run a command. Return its error message, or "" if it succeeded."""
    try:
        async with time_limit(TIMEOUT_SECONDS):
            code, _, stderr = await run_program(*command)
    except OSError as error:
        return str(error) or f"{command[0]} did not finish within {TIMEOUT_SECONDS:.0f} s"
    return (stderr.decode(errors="replace").strip() or f"exit code {code}") if code else ""
