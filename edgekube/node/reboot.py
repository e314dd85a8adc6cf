"""Reboots the board when its Node's annotation names the running boot: once, however often that is read."""

import asyncio
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from edgekube.api.edge.boards import REBOOT_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.control.object_cache import Lister


def reboot_command() -> Sequence[str]:
    """Return what reboots this machine; nothing unless the agent is its service: a sandbox's machine is not the node."""
    is_service = os.getppid() == 1 and os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
    return ("systemctl", "reboot") if is_service and Path("/proc/1/comm").read_text() == "systemd\n" else ()


async def reboot_on_request(
    nodes: Lister[core_v1.Node], name: str, *, boot_id: str, command: Sequence[str], tell: Callable[..., None]
) -> None:
    """Wait for the request and run `command`; `tell(reason, message, warning=)` records an event of the node."""
    requested = asyncio.Event()

    def is_asked(node: core_v1.Node | None) -> bool:
        return (
            node is not None
            and node.metadata.name == name
            and node.metadata.annotations.get(REBOOT_ANNOTATION) == boot_id
        )

    nodes.subscribe(
        lambda old, new: requested.set() if boot_id and is_asked(new) and not is_asked(old) else None
    )
    while True:
        await requested.wait()
        requested.clear()
        failure = "the agent is not a systemd service of this machine; see edgekube install"
        if command:
            tell("Rebooting", f"Rebooting, as the annotation {REBOOT_ANNOTATION} requests", warning=False)
            failure = await _run(command)
        if failure:
            tell("RebootFailed", f"Cannot reboot: {failure}", warning=True)


async def _run(command: Sequence[str]) -> str:
    """Return why a command failed, "" if it did not."""
    try:
        process = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    except OSError as error:
        return str(error)
    _, said = await process.communicate()
    return (
        said.decode(errors="replace").strip() or f"exit code {process.returncode}"
        if process.returncode
        else ""
    )
