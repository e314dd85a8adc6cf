"""Runs the two ends of rsync with few privileges, and relays their traffic through a channel.

Neither end has a network. Each has its own PID namespace, so that none of its processes outlives the pass or
the agent. The sender reads through a read-only mount on which the kernel follows no symbolic link, because a
pod can replace a directory with a link at any moment. The receiver is a daemon for a single connection, whose
root directory is the copy. It accepts only the options that the sender uses, and cannot create device files.
"""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    MAX_ERROR_LENGTH,
    Channel,
    CopyError,
    Data,
    Exited,
)
from edgekube.agent.kubelet.local_volumes.standby.space import WritePacer
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.process.expendable import BACKGROUND, KILLED, URGENT, killed_message
from edgekube.lib.process.liveness import unless_hung
from edgekube.lib.tasks import TaskGroup

PARTIAL_TRANSFER = 23
FILES_VANISHED = 24
CHUNK_BYTES = 1 << 16
_ISOLATED = ("setpriv", "--pdeathsig=KILL", "unshare", "--net", "--pid", "--kill-child")
_SENDER = """
exec 3<&0 4>&1 >/dev/null
mount --no-mtab --bind -o ro,nodev,nosymfollow "$VOLUME" "$VOLUME" && cd "$VOLUME" &&
exec setpriv --inh-caps=-all --bounding-set=-all,+dac_read_search rsync "$@" ./ standby::copy
"""
_SENDER_OPTIONS = (
    *("--archive", "--no-devices", "--hard-links", "--acls", "--xattrs", "--numeric-ids"),
    *("--delete-during", "--modify-window=-1", "--timeout=600", "--blocking-io"),
    # This remote shell connects rsync to the agent's pipes.
    "--rsh=sh -c 'exec 5<&0; cat <&5 >&4 & exec cat <&3'",
)
_RECEIVER_CAPABILITIES = "-all,+chown,+dac_override,+fowner,+fsetid,+setfcap,+setgid,+setuid,+sys_chroot"
_RECEIVER_CONFIG = b"""
log file = /dev/null
reverse lookup = no
[copy]
path = %VOLUME%
use chroot = yes
munge symlinks = no
numeric ids = yes
uid = 0
gid = 0
read only = no
write only = yes
refuse options = * !recursive !links !perms !times !group !owner !specials !hard-links !acls !xattrs \
    !numeric-ids !delete !delete-during !inplace !partial !modify-window !timeout !sparse !ignore-existing
"""


async def send(
    channel: Channel, directory: Path, *, create_sparse: bool = False, is_urgent: bool = False
) -> Exited:
    """Send a directory, and return the outcome of both ends.

    With `create_sparse`, only missing files are sent, and their runs of zeros become holes. Otherwise, files
    are updated in place, which keeps their existing holes.
    """
    # Never combine --sparse with --inplace. rsync 3.2.7 then leaves old data in a hole at the end of a file,
    # and reports success. It also rewrites unchanged pages that contain zeros.
    options = _SENDER_OPTIONS + (("--sparse", "--ignore-existing") if create_sparse else ("--inplace",))
    command = ("--mount", "--propagation=slave", "sh", "-c", _SENDER, "rsync", *options)
    return await _run(channel, command, directory=directory, is_urgent=is_urgent)


async def receive(channel: Channel, directory: Path, *, is_urgent: bool = False) -> Exited:
    """Update a directory, and return the outcome of both ends."""
    config = directory.with_name("rsyncd.conf")
    await asyncio.to_thread(write_changed, config, _RECEIVER_CONFIG)
    command = (
        *("setpriv", "--inh-caps=-all", f"--bounding-set={_RECEIVER_CAPABILITIES}"),
        *("rsync", "--server", "--daemon", f"--config={config}", "."),
    )
    return await _run(channel, command, directory=directory, is_urgent=is_urgent)


def require_rsync(role: str) -> None:
    """Raise CopyError if rsync is not installed on this node, which has the given role."""
    if shutil.which("rsync") is None:
        raise CopyError(f"rsync is not installed on the {role} node. Run there: {install_command('rsync')}")


async def _run(channel: Channel, command: Sequence[str], *, directory: Path, is_urgent: bool) -> Exited:
    process = await asyncio.create_subprocess_exec(
        *(URGENT if is_urgent else BACKGROUND),
        *_ISOLATED,
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env={"PATH": os.environ.get("PATH", os.defpath), "VOLUME": str(directory)},
    )
    assert process.stdin is not None
    try:
        async with TaskGroup() as group:
            errors = group.create_task(unless_hung(process.pid, _read_errors(process), name="rsync"))
            local = group.create_task(_relay_output(process, channel, errors=errors))
            remote = group.create_task(_relay_input(channel, process.stdin, pacer=WritePacer(directory)))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        process.stdin.close()
        # The pipes end only when every process in the namespace has exited, and can no longer write files.
        await process.communicate()
        with contextlib.suppress(ConnectionError):
            await process.stdin.wait_closed()
    output = f"{local.result().output} {remote.result().output}".strip()
    return Exited(local.result().code or remote.result().code, output)


async def _relay_output(
    process: asyncio.subprocess.Process, channel: Channel, *, errors: "asyncio.Task[str]"
) -> Exited:
    assert process.stdout is not None
    while data := await process.stdout.read(CHUNK_BYTES):
        await channel.send(Data(data))
    code = await process.wait()
    outcome = Exited(code, killed_message("rsync") if code == KILLED else await errors)
    await channel.send(outcome)
    return outcome


async def _relay_input(channel: Channel, stdin: asyncio.StreamWriter, *, pacer: WritePacer) -> Exited:
    while isinstance(message := await channel.receive(Data, Exited), Data):
        if not stdin.is_closing():
            with contextlib.suppress(ConnectionError):  # The exit code will explain this.
                stdin.write(message.data)
                await stdin.drain()
            await pacer.count(len(message.data))
    stdin.close()
    assert isinstance(message, Exited)
    return message


async def _read_errors(process: asyncio.subprocess.Process) -> str:
    assert process.stderr is not None
    start = b""
    while data := await process.stderr.read(CHUNK_BYTES):
        start = (start + data)[:MAX_ERROR_LENGTH]
    return " ".join(start.decode(errors="replace").split())
