"""Wraps and controls conmon, the monitor process that podman starts for each container.

A wrapper script works around three limitations:

- conmon closes a container's stdin as soon as any attached client disconnects. The `--leave-stdin-open` flag
  prevents this, but podman cannot pass it. A container with `stdinOnce: false` therefore has an annotation in
  its OCI config.json. The script adds the flag if it finds that annotation.
- Podman loses a container's exit code if it has not recorded the container's start. The script makes conmon
  save the exit code next to its pidfile.
- conmon syncs a container's log before it reports the exit, and podman cannot pass `--no-sync-log`. That
  would delay each stop and restart by one fsync(2). The script adds the flag, as containerd never syncs logs.
"""

import errno
import os
import shlex
import shutil
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.json_types import JsonObject

REOPEN_LOG_MESSAGE = b"2 0 0\n"
"""The control message that makes conmon reopen the log (see src/ctrl.c in conmon)."""
LEAVE_STDIN_OPEN = "io.edgekube.keeps-stdin"
"""The annotation that keeps a container's stdin open. Its value is ignored."""

# The script costs one sh process per container. It reads the bundle only for containers with stdin (-i). An
# exec has its own stdin.
_SCRIPT = """\
#!/bin/sh
case " $* " in
*" --exec-process-spec "*|*" --persist-dir "*) ;;
*" -p "*)
    pidfile="${{*#* -p }}"; pidfile="${{pidfile%% -*}}"
    set -- --persist-dir "${{pidfile%/*}}" "$@" ;;
esac
case " $* " in
*" --exec-process-spec "*) ;;
*" -i "*)
    bundle="${{*#* -b }}"
    if grep -qsF '"{annotation}"' "${{bundle%% -*}}/config.json"; then set -- --leave-stdin-open "$@"; fi ;;
esac
exec {program} --no-sync-log "$@"
"""


def conmon_paths(folder: Path) -> list[str]:
    """Write a wrapper script for conmon, and return podman's `conmon_path` setting.

    `folder` must be on a file system that allows executing programs. The result is empty if conmon is not in
    PATH.
    """
    program = shutil.which("conmon")
    if program is None:
        return []  # Podman searches additional locations.
    script = folder / "conmon"
    text = _SCRIPT.format(annotation=LEAVE_STDIN_OPEN, program=shlex.quote(program)).encode()
    write_changed(script, text, mode=0o755)
    return [str(script), program]


def send_control_message(details: JsonObject, message: bytes) -> None:
    """Write to conmon's FIFO, given a container's inspect response. Raise OSError if that is impossible."""
    fifo = Path(details["StaticDir"]) / "ctl"
    if not fifo.is_fifo():
        raise OSError(errno.ENOENT, "conmon's control FIFO is missing or has an unknown format")
    with os.fdopen(os.open(fifo, os.O_WRONLY | os.O_NONBLOCK), "wb") as file:
        file.write(message)


def has_lost_conmon(details: JsonObject) -> bool:
    """Return whether conmon's FIFO has no reader. Its PID is no evidence, because PIDs are reused."""
    try:
        send_control_message(details, b"")
    except OSError as error:
        return error.errno == errno.ENXIO
    return False
