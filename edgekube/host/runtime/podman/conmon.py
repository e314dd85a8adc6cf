"""Writes a wrapper script for conmon, the monitor process that podman starts for each container.

The script works around four limitations:

- conmon closes a container's stdin as soon as any attached client disconnects. The `--leave-stdin-open` flag
  prevents this, but podman cannot pass it. A container with `stdinOnce: false` therefore has an annotation in
  its OCI config.json. The script adds the flag if it finds that annotation.
- Podman loses a container's exit code if it has not recorded the container's start. The script makes conmon
  save the exit code next to its pidfile.
- Podman discards the exit code of an exec after a few seconds. The script makes conmon save it in a directory
  that the agent creates for the exec session.
- conmon syncs a container's log before it reports the exit, and podman cannot pass `--no-sync-log`. That
  would delay each stop and restart by one fsync(2). The script adds the flag, as containerd never syncs logs.
"""

import shlex
import shutil
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed

EXEC_EXITS = "exec-exits"
"""The subdirectory of podman's tmpfs directory that holds one directory for each open exec session."""
LEAVE_STDIN_OPEN = "io.edgekube.keeps-stdin"
"""The annotation that keeps a container's stdin open. Its value is ignored."""

# The script costs one sh process per container. It reads the bundle only for containers with stdin (-i). An
# exec has its own stdin.
_SCRIPT = """\
#!/bin/sh
case " $* " in
*" --exec-process-spec "*)
    session="${{*#* -u }}"; session={exits}/"${{session%% *}}"
    if [ -d "$session" ]; then set -- "$@" --persist-dir "$session"; fi ;;
*" --persist-dir "*) ;;
*)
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


def conmon_paths(folder: Path, run: Path) -> list[str]:
    """Write a wrapper script for conmon, and return podman's `conmon_path` setting.

    `folder` must be on a file system that allows executing programs. The result is empty if conmon is not in
    PATH.
    """
    program = shutil.which("conmon")
    if program is None:
        return []  # Podman searches additional locations.
    script = folder / "conmon"
    text = _SCRIPT.format(
        annotation=LEAVE_STDIN_OPEN, exits=shlex.quote(str(run / EXEC_EXITS)), program=shlex.quote(program)
    ).encode()
    write_changed(script, text, mode=0o755)
    return [str(script), program]
