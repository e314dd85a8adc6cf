"""A tiny machine in a chroot, in which the real `upgrade.sh`, apt and dpkg run on a simulated disk.

The chroot uses the host's programs through an overlay on /usr. systemd is replaced by `run` and `boot`, which
execute the commands that the script has passed to `systemd-run` and written to its unit. The packages contain
a shell script in place of edgekube. Its health check first runs the machine's file /etc/gate, if any.

Several programs and the packages' maintainer scripts pass a checkpoint when they start. The machine can
stop at any checkpoint, so that a test can cut its power there.
"""

import shutil
import subprocess
import uuid
from dataclasses import dataclass
from pathlib import Path

import psutil

from edgekube.host.service import upgrade_status
from edgekube.lab import power
from edgekube.lab.disk import Disk
from tests.support.machines.images import run
from tests.support.paths import REPO_ROOT

PREFIX = "usr/lib/edgekube"
SCRIPT = f"{PREFIX}/lib/site-packages/edgekube/install/upgrade.sh"
UNITS = "etc/systemd/system"
FOLDERS = (
    *(
        "dev",
        "mnt",
        "run",
        "tmp",
        "usr",
        "proc/sys/kernel/random",
        "etc/edgekube",
        "etc/apt/apt.conf.d",
        UNITS,
    ),
    *("etc/apt/preferences.d", "var/log/apt", "var/cache/apt/archives/partial", "var/lib/apt/lists/partial"),
    *("var/lib/dpkg/info", "var/lib/dpkg/updates"),
)
PATH = "/usr/local/sbin:/usr/sbin:/usr/bin"
STOPPED = "stopped at a checkpoint"
PROGRAM = """#!/bin/sh
checkpoint edgekube "$1"
case $1 in
install)
    grep -qs : /etc/edgekube/config.yaml || echo {version} > /etc/edgekube/config.yaml
    echo {version} > /etc/systemd/system/edgekube-agent.service
    touch /etc/systemd/system/edgekube.slice
    {install} ;;
upgrade)
    [ ! -e /etc/gate ] || . /etc/gate
    {check} ;;
esac
"""
STUBS = {
    "checkpoint": f"""
        echo "$*" >> /run/checkpoints
        case $STOP_AT in "$*" | "$(wc -l < /run/checkpoints)")
            echo {STOPPED} > /run/stopped
            exec sleep 600
        esac
    """,
    "systemctl": f"""
        checkpoint systemctl "$@"
        [ "$*" != "restart --no-block {upgrade_status.BOOT_CHECK}" ] || touch /run/start-boot-check
    """,
    "systemd-run": """
        while [ "${1#--}" != "$1" ]; do shift; done
        echo "$@" > /run/upgrade-command
    """,
    **{name: f'checkpoint {name} "$@"; exec /usr/bin/{name} "$@"' for name in ("mv", "sync")},
}
ENTER = """
mount -t overlay overlay -o lowerdir=/usr,upperdir=upper,workdir=work root/usr
mount -t tmpfs tmpfs root/run
mount --bind "$1" root/mnt
mount --bind /dev/null root/dev/null
# apt closes inherited file descriptors, so a checkpoint reaches the test through a named pipe.
mkfifo root/run/stopped
cat root/run/stopped &
exec chroot root sh -c "$2"
"""
RUN_ROLLBACK_UNIT = f"$(sed -n 's/^ExecStart=//p' {upgrade_status.ROLLBACK_LINK})"
BOOT_CHECK_LINK = upgrade_status.ROLLBACK_LINK.with_name(upgrade_status.BOOT_CHECK)
# A unit can start another one, so this runs them until none is left to start.
BOOT = f"""
finish() {{ test ! -L {upgrade_status.ROLLBACK_LINK} || {RUN_ROLLBACK_UNIT}; }}
set -e
finish
if [ -e /run/upgrade-command ]; then sh /run/upgrade-command || true; finish; fi
touch /run/start-boot-check
while [ -L {BOOT_CHECK_LINK} ] && rm /run/start-boot-check 2>/dev/null; do
    $(sed -n 's/^ExecStart=//p' {BOOT_CHECK_LINK})
    finish
done
"""


def build_package(
    folder: Path, version: str, *, install: str = "", check: str = "", postinst: str = "", depends: str = ""
) -> str:
    """Build a package in `folder`, and return its path in the machine, which sees that folder as /mnt.

    Args:
        folder: The directory for the package.
        version: The package's version. The package has one file that no other version has.
        install: Shell commands that run at the end of `edgekube install`.
        check: Shell commands that replace the health check.
        postinst: Shell commands that run when dpkg configures the package.
        depends: The package's dependencies.
    """
    root = folder / version
    architecture = run("dpkg", "--print-architecture").strip()
    files = {
        "DEBIAN/control": (
            f"Package: edgekube\nVersion: {version}\nArchitecture: {architecture}\nInstalled-Size: 2048\n"
            f"Maintainer: tests\nDepends: {depends}\nDescription: a stand-in\n"
        ),
        **{f"DEBIAN/{name}": f'#!/bin/sh\ncheckpoint {name} "$1"\n' for name in ("prerm", "postrm")},
        "DEBIAN/postinst": f'#!/bin/sh\ncheckpoint postinst "$1"\n{postinst}\n',
        "usr/bin/edgekube": PROGRAM.format(version=version, install=install, check=check),
        f"{PREFIX}/BUILD": f"{version}\n",
        f"{PREFIX}/only-{version}/module.py": version,
        SCRIPT: (REPO_ROOT / "edgekube/install/upgrade.sh").read_text(),
        SCRIPT.replace("upgrade.sh", "install.sh"): (REPO_ROOT / "edgekube/install/install.sh").read_text(),
    }
    for name, text in files.items():
        _write_program(root / name, text)
    run("dpkg-deb", "-Znone", "--build", root, folder)
    return f"/mnt/edgekube_{version}_{architecture}.deb"


@dataclass(frozen=True)
class UpgradeRoot:
    """A machine whose files are on `disk`, and which sees the directory `packages` as /mnt."""

    disk: Disk
    packages: Path

    def path(self, name: str | Path) -> Path:
        """Return the host path of a file of the machine. Below /usr, only its own files are visible."""
        relative = str(name).lstrip("/")
        if relative.startswith("usr/"):
            return self.disk.folder / "upper" / relative.removeprefix("usr/")
        return self.disk.folder / "root" / relative

    def create(self, package: str) -> None:
        """Erase the machine, and install a package and its services."""
        for name in ("root", "upper", "work"):
            shutil.rmtree(self.disk.folder / name, ignore_errors=True)
            (self.disk.folder / name).mkdir()
        for name in FOLDERS:
            self.path(name).mkdir(parents=True)
        for name in ("bin", "sbin", "lib", "lib64"):
            self.path(name).symlink_to(f"usr/{name}")
        for name in ("etc/os-release", "etc/passwd", "etc/group"):
            shutil.copy(f"/{name}", self.path(name))
        for name in ("dev/null", "var/lib/dpkg/status", "etc/apt/sources.list"):
            self.path(name).touch()
        for name, text in STUBS.items():
            self.add_program(name, text)
        self.path("etc/apt/apt.conf").write_text(f'DPkg::Path "{PATH}";\n')
        self._new_boot_id()
        self.run(f"dpkg --install {package} && edgekube install")
        self.disk.sync()

    def add_program(self, name: str, script: str) -> None:
        """Add a shell script that takes precedence over the host's program with this name."""
        _write_program(self.path(f"usr/local/sbin/{name}"), f"#!/bin/sh\n{script}\n")

    def upgrade(self, source: str, *, seconds: int = 600, stop_at: int | str = 0) -> str:
        """Run an upgrade as systemd would, and return its output. See `run` for `stop_at`."""
        return self.change(f"start {source} {seconds}", stop_at=stop_at)

    def change(self, arguments: str, *, variables: str = "", stop_at: int | str = 0) -> str:
        """Like `upgrade`, but with any arguments and environment variables for the script."""
        start = f"{variables} sh /{SCRIPT} {arguments}"
        return self.run(f"{start} || exit 0; sh /run/upgrade-command; {RUN_ROLLBACK_UNIT}", stop_at=stop_at)

    def boot(self, *, stop_at: int | str = 0) -> str:
        """Run the units that the script has enabled, and return their output. See `run` for `stop_at`."""
        self._new_boot_id()
        return self.run(BOOT, stop_at=stop_at)

    def run(self, script: str, *, stop_at: int | str = 0) -> str:
        """Run a shell script that must succeed, and return its output followed by the passed checkpoints.

        Args:
            script: The script.
            stop_at: The number or the text of the checkpoint at which the power is cut. The output then
                ends with STOPPED.
        """
        script = f"({script}); code=$?; cat /run/checkpoints 2>/dev/null; exit $code"
        unshare = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child")
        with subprocess.Popen(
            [*unshare, "sh", "-ec", f'cd "$3"\n{ENTER}', "sh", self.packages, script, self.disk.folder],
            env={"PATH": PATH, "STOP_AT": str(stop_at)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            output = ""
            for line in process.stdout:
                output += line
                if line.endswith(f"{STOPPED}\n"):
                    parent = psutil.Process(process.pid)
                    power.cut_power(self.disk, lambda: _process_tree(parent))  # noqa: B023 - called at once
                    return output.rstrip()
        assert process.returncode == 0, output
        return output

    def status(self) -> upgrade_status.UpgradeStatus | None:
        return upgrade_status.load(self.path(upgrade_status.FILE))

    def installation(self) -> dict[str, str]:
        """Return the content of edgekube's files, and what dpkg has recorded about the package."""
        folders = [self.path(each) for each in (PREFIX, "usr/bin", "etc/edgekube", UNITS)]
        files = [
            each for folder in folders for each in folder.rglob("*") if each.is_file() or each.is_symlink()
        ]
        query = ("dpkg-query", f"--admindir={self.path('var/lib/dpkg')}")
        return {
            "status": run(*query, "--show", "--showformat=${Status} ${Version}", "edgekube"),
            **{str(each.relative_to(self.disk.folder)): _content(each) for each in files},
        }

    def _new_boot_id(self) -> None:
        self.path("proc/sys/kernel/random/boot_id").write_text(f"{uuid.uuid4()}\n")


def _content(file: Path) -> str:
    return str(file.readlink()) if file.is_symlink() else file.read_text()


def _process_tree(parent: psutil.Process) -> list[int]:
    return [each.pid for each in (parent, *parent.children(recursive=True))]


def _write_program(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    file.chmod(0o755)
