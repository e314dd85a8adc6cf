"""Wraps podman's OCI runtime (crun or runc) in a script that records each container start.

Podman records a start only after the process is running. If the podman service dies in between, podman treats
the container as never started. The script's records show which containers really started, and allow podman to
safely repeat a start that it missed.

A container with a RuntimeClass has a link to its own runtime, which the script then runs (see `handlers`).
gVisor uses the pod's network namespace through the node's kernel. Its own network stack would take the pod's
address away from the namespace, so only the first run of the first container would have a network.
gVisor's own overlay is turned off, so that the agent can measure the container's writable layer.

The script also corrects two settings in a new container's config.json that podman's API cannot change:

- Podman makes added capabilities ambient, so they would take effect for users other than root. In Kubernetes,
  such users get capabilities only from the file capabilities of a program.
- Podman 5 mounts /dev read-only if the root file system is read-only.

Each correction overwrites one byte in place, so the script needs no JSON parser. Before the container's
program runs, the script verifies the capabilities in /proc, which does not depend on podman's formats. It
also refuses annotations that configure the runtime, wherever podman has taken them from. With gVisor, the
node's /proc shows only gVisor's own kernel, so there is nothing to verify there.

The runtime runs without the AppArmor profile that Debian 13 and Ubuntu attach to it, which restricts nothing.
crun would stack that profile with the profile of a container that may not gain privileges. The rules that
let the container's processes signal each other would then no longer match.
"""

import contextlib
import shlex
import shutil
from pathlib import Path

from edgekube.lib.filesystem.files import write_changed, write_unsynced
from edgekube.lib.process.apparmor import RUN_NEXT_UNCONFINED

RUNTIMES = ("crun", "runc")
BUNDLES = Path("storage", "overlay-containers")
"""The subdirectory of podman's tmpfs directory that has one directory per container.

Start records are kept there, so they disappear on reboot just as the processes do.
"""
PROGRAM_LINK = Path("userdata", "oci-runtime")
"""The link in a container's directory to its OCI runtime. Without it, the container uses the default."""
GVISOR = "runsc"
CREATE_TIMEOUT_SECONDS = 25
"""The time that the OCI runtime may take to create a container.

A limit is needed because podman cannot list containers during a create. A pod can stall the runtime with a
signal from a container that shares its PID namespace, or through its file server.
"""
_VERIFICATION = """
/^Cap(Inh|Amb):\t0+$/ { empty_sets++ }
$5 == "/" && ($4 != "/" || !/ - (fuse.fuse-)?overlay/) || $5 == "/proc" && !/ - proc / { covered = 1 }
END {
    if (covered) print "a mountPath must not lead to / or /proc"
    else if (empty_sets != 2) print "cannot remove ambient capabilities: config.json has an unknown format"
    else exit 0
    exit 1
}"""
"""An awk program that checks the files `status` and `mountinfo` of a new container's process (see proc(5)).

With a volume over the root or /proc, crun would mistake the pod's files for the kernel's and leave the real
/proc/sys writable, as in CVE-2019-16884 and CVE-2019-19921.
"""
_CORRECTIONS_PATTERN = r'''"(ambient|inheritable)":\[|"destination":"/dev","type":"tmpfs"[^]]*"ro"'''
"""A grep pattern for the settings to correct. It cannot match inside a JSON string, where quotes are escaped.

The script turns "ro" into "rw". It renames the capability sets, and OCI runtimes ignore unknown fields.
"""
_ANNOTATIONS_PATTERN = (
    r'(^|[{,])\s*"(run\.oci\.|org\.criu\.|module\.wasm\.|dev\.gvisor\.|io\.kubernetes\.cri(-o)?\.[Ss]andbox)'
    r'([^"\\]|\\.)*" *:'
)
"""A grep pattern for the JSON keys of annotations that crun, runc or gVisor interprets without systemd."""

_SCRIPT = """\
#!/bin/sh
{unconfined}
program={program}
for argument; do
    link={bundles}/"$argument"/{link}
    if [ -L "$link" ]; then
        program=$(readlink "$link") || exit
        # A pod can still be deleted after its runtime has been uninstalled. The agent kills its cgroup.
        case "$1" in kill|delete) [ -e "$program" ] || exit 0 ;; esac
    fi
    case "$container" in --bundle) config="$argument/config.json" ;; --pid-file) pidfile=$argument ;; esac
    container=$argument
done
gvisor_flags=
case "$program" in */{gvisor}) gvisor_flags='--network=host --overlay2=none' ;; esac
record={bundles}/"$container"/userdata/started
case " $* " in
*" run --"*|*" restore --"*) echo "cannot verify a container that is not created first" >&2; exit 1 ;;
*" create "*)
    if [ -e "$record" ]; then echo "the container has already run" >&2; exit 1; fi
    grep -boE '{corrections}' "$config" | while IFS=: read -r offset found; do
        case "$found" in
        *'"ro"') byte=w; offset=$((offset + ${{#found}} - 2)) ;;
        *) byte=_; offset=$((offset + 1)) ;;
        esac
        printf $byte | dd of="$config" bs=1 seek=$offset conv=notrunc status=none || exit
    done || exit
    if grep -qE '{annotations}' "$config" || [ $? != 1 ]; then
        echo "the container has an annotation that configures the runtime" >&2; exit 1
    fi
    timeout --foreground --verbose --signal KILL {seconds} \\
        /bin/sh -c '{unconfined}; exec "$@"' sh "$program" $gvisor_flags "$@" || exit
    if [ -n "$gvisor_flags" ]; then exit 0; fi
    read -r pid <"$pidfile"
    if facts=$(cat "/proc/$pid/status" "/proc/$pid/mountinfo" 2>/dev/null); then
        printf '%s\\n' "$facts" | awk '{verification}' >&2 && exit 0
    else
        echo "cannot verify the container: its process has exited, or its pidfile has an unknown format" >&2
    fi
    "$program" delete --force "$container"
    exit 1 ;;
esac
if [ "$1" != start ] || [ ! -d "${{record%/*}}" ]; then exec "$program" $gvisor_flags "$@"; fi
known=no
if [ -e "$record" ]; then known=yes; fi
: >>"$record"
"$program" $gvisor_flags "$@" && exit 0
code=$?
case "$("$program" state "$container" 2>/dev/null)" in
*'"status": "running"'*) exit 0 ;;
*'"status": "created"'*) ;;
*) if [ $known = yes ]; then exit 0; fi ;;
esac
rm -f "$record"
exit $code
"""


def oci_runtime_path(folder: Path, runtime: str = "") -> Path:
    """Return the path of the script that wraps podman's OCI runtime (crun or runc).

    The script has the same file name as the runtime. `runtime` is a program name or path, or "" for the
    installed runtime.
    """
    return folder / "oci" / Path(oci_runtime_program(runtime)).name


def oci_runtime_program(runtime: str = "") -> str:
    """Return the path of the real OCI runtime (crun or runc) that edgekube's wrapper script runs."""
    name = runtime or next(filter(shutil.which, RUNTIMES), RUNTIMES[0])
    return shutil.which(name) or name


def write_oci_runtime(script: Path, runtime: str, *, run: Path) -> None:
    """Write the script that wraps podman's OCI runtime to record each container start.

    Args:
        script: The file to write. Its file system must allow executing programs.
        runtime: The name or path of the OCI runtime, or "" for the installed one.
        run: Podman's tmpfs directory.
    """
    program = shlex.quote(oci_runtime_program(runtime))
    bundles = shlex.quote(str(run / BUNDLES))
    script.parent.mkdir(parents=True, exist_ok=True)
    text = _SCRIPT.format(
        unconfined=RUN_NEXT_UNCONFINED,
        program=program,
        bundles=bundles,
        link=PROGRAM_LINK,
        gvisor=GVISOR,
        seconds=CREATE_TIMEOUT_SECONDS,
        verification=_VERIFICATION,
        annotations=_ANNOTATIONS_PATTERN,
        corrections=_CORRECTIONS_PATTERN,
    )
    write_changed(script, text.encode(), mode=0o755)


class StartRecords:
    """Reads the start and exit records of containers, which are kept independently of podman.

    `run` is podman's tmpfs directory.
    """

    def __init__(self, run: Path) -> None:
        self._run = run

    def has(self, container: str) -> bool:
        """Return whether the container's process has been started since the last boot."""
        return self._folder(container).joinpath("started").exists()

    def ended(self, container: str) -> tuple[int, float] | None:
        """Return the exit code and exit time that conmon recorded, or None if there is no record.

        The time is in seconds since the epoch.
        """
        # Since podman 5, conmon writes the exit file to a separate directory.
        for folder in (self._folder(container), self._run / "tmp" / "persist" / container):
            try:
                return int((folder / "exit").read_text()), (folder / "exit").stat().st_mtime
            except (OSError, ValueError):
                continue
        return None

    def record_exit(self, container: str, code: int) -> None:
        """Write the exit file that podman waits for, on behalf of a conmon that was killed.

        `code` is used only if conmon did not record an exit code.
        """
        file = self._run / "tmp" / "exits" / container
        recorded = self.ended(container)
        # An externally managed podman keeps its files elsewhere. After an error, the next inspect tries
        # again.
        with contextlib.suppress(OSError):
            if file.parent.is_dir() and not file.exists():
                write_unsynced(file, b"%d" % (recorded[0] if recorded else code))

    def _folder(self, container: str) -> Path:
        return self._run / BUNDLES / container / "userdata"
