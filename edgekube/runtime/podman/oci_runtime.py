"""
The OCI runtime (crun, runc) that podman starts containers with, by way of a script that records the starts.

Podman notes a start only after the program runs. If its service dies in between, podman takes the container for one
that never ran. The records say what was started, and let podman repeat a start that it does not know of.
"""

import contextlib
import shlex
import shutil
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed, write_unsynced

RUNTIMES = ("crun", "runc")
BUNDLES = Path("storage", "overlay-containers")
"""Podman's folder for each container, below the folder on a tmpfs: no program outlives a boot, nor does its record."""
CREATE_SECONDS = 25
"""
What the runtime may take to create a container. Podman lists none meanwhile, and a pod can hold the runtime up: by a signal
from a container that shares its processes, or by its file server.
"""
_COVERED = '$5 == "/" && ($4 != "/" || !/ - (fuse.fuse-)?overlay/) || $5 == "/proc" && !/ - proc /'
"""
Lines of mountinfo (proc(5)) by which a volume covers a new container's root or /proc, be it by way of links.

crun would take the pod's files for the kernel's, and leave the real /proc/sys writable (as in CVE-2019-16884, CVE-2019-19921).
"""

_SCRIPT = """\
#!/bin/sh
for container; do :; done
case " $* " in *" create "*)
    timeout --foreground --verbose --signal KILL {seconds} {program} "$@" || exit
    read -r pid <{bundles}/"$container"/userdata/pidfile
    awk '{covered} {{ exit 3 }}' "/proc/$pid/mountinfo" 2>/dev/null
    if [ $? != 3 ]; then exit 0; fi
    {program} delete --force "$container"
    echo "a mountPath must not lead to / or /proc" >&2
    exit 1 ;;
esac
if [ "$1" != start ]; then exec {program} "$@"; fi
record={bundles}/"$container"/userdata/started
known=no
if [ -e "$record" ]; then known=yes; fi
: >>"$record"
{program} "$@" && exit 0
code=$?
case "$({program} state "$container" 2>/dev/null)" in
*'"status": "running"'*) exit 0 ;;
*'"status": "created"'*) ;;
*) if [ $known = yes ]; then exit 0; fi ;;
esac
rm -f "$record"
exit $code
"""


def oci_runtime_path(folder: Path, runtime: str = "") -> Path:
    """Return where the script for `runtime` is (a name or path, "" for what is installed); its name is the runtime's."""
    return folder / "oci" / Path(runtime or _installed_runtime()).name


def oci_runtime_program(runtime: str = "") -> str:
    """Return the program that the script for `runtime` runs."""
    name = runtime or _installed_runtime()
    return shutil.which(name) or name


def write_oci_runtime(script: Path, runtime: str, *, run: Path) -> None:
    """Write the script, in a folder that must allow programs; `run` is podman's folder on a tmpfs."""
    program = shlex.quote(oci_runtime_program(runtime))
    bundles = shlex.quote(str(run / BUNDLES))
    script.parent.mkdir(parents=True, exist_ok=True)
    text = _SCRIPT.format(program=program, bundles=bundles, seconds=CREATE_SECONDS, covered=_COVERED)
    write_changed(script, text.encode(), mode=0o755)


class StartRecords:
    """What is known of containers' programs beside podman; `run` is podman's folder on a tmpfs."""

    def __init__(self, run: Path) -> None:
        self._run = run

    def has(self, container: str) -> bool:
        """Tell whether the container's program was started in this boot."""
        return self._folder(container).joinpath("started").exists()

    def ended(self, container: str) -> tuple[int, float] | None:
        """Return exit code and time (seconds since the epoch) of a program that has ended, if its monitor told."""
        # From podman 5 on the monitor has a folder of its own for that.
        for folder in (self._folder(container), self._run / "tmp" / "persist" / container):
            try:
                return int((folder / "exit").read_text()), (folder / "exit").stat().st_mtime
            except (FileNotFoundError, ValueError):
                continue
        return None

    def record_exit(self, container: str, code: int) -> None:
        """Write the exit file that podman waits for, in place of a monitor that was killed; `code` unless it told one."""
        file = self._run / "tmp" / "exits" / container
        told = self.ended(container)
        # Somebody else's podman has its files elsewhere. After an error the next look tries again.
        with contextlib.suppress(OSError):
            if file.parent.is_dir() and not file.exists():
                write_unsynced(file, b"%d" % (told[0] if told else code))

    def _folder(self, container: str) -> Path:
        return self._run / BUNDLES / container / "userdata"


def _installed_runtime() -> str:
    return next((name for name in RUNTIMES if shutil.which(name)), RUNTIMES[0])
