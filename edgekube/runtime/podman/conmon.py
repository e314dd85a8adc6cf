"""
The monitor that podman starts beside each container: conmon, by way of a script.

conmon closes a container's stdin as soon as anyone who was attached leaves. It can leave it open
(`--leave-stdin-open`), but podman has no words to ask for that. So a container that expects more than one
visitor (Kubernetes' `stdinOnce: false`) says it in an annotation of its bundle, and the script adds the flag.
Podman also loses the exit code of a program of whose start it does not know. So conmon leaves it beside its pidfile.
That of an exec podman forgets after seconds: conmon leaves it in a folder that the session has made for it.
"""

import shlex
import shutil
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed

EXEC_EXITS = "exec-exits"
"""Below podman's folder on a tmpfs: a folder for each open exec session."""
LEAVE_STDIN_OPEN = "io.edgekube.keeps-stdin"
"""The annotation; its value does not matter."""

# Every container costs one start of sh; only those with a stdin (-i) are looked at. An exec has a stdin of its own.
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
exec {program} "$@"
"""


def conmon_paths(folder: Path, run: Path) -> list[str]:
    """Write the script into `folder`, which must allow programs; return podman's `conmon_path`."""
    program = shutil.which("conmon")
    if program is None:
        return []  # Podman knows more places.
    script = folder / "conmon"
    text = _SCRIPT.format(
        annotation=LEAVE_STDIN_OPEN, exits=shlex.quote(str(run / EXEC_EXITS)), program=shlex.quote(program)
    ).encode()
    write_changed(script, text, mode=0o755)
    return [str(script), program]
