"""Simulates a server and a node that have their own namespaces, cgroups and disks.

The sandbox of `edgekube up` does not confine a kubelet, which changes the kernel's global settings and
manages the whole cgroup tree. On these machines, the host's root file system and the global settings are
read-only, and the only network leads to the other machine.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.install.local import sandbox
from edgekube.lab import link_setup
from edgekube.lab.disk import Disk
from tests.support.waiting import eventually

SERVER_ADDRESS = "192.0.2.1"
NODE_ADDRESS = "192.0.2.2"
NODE_NAME = "node"
CGROUPS = Path("/sys/fs/cgroup")
NAMESPACES = ("--mount", "--net", "--pid", "--uts", "--ipc", "--cgroup")

JOIN_CGROUPS = 'for each in $1; do echo $$ > "$each/cgroup.procs"; done; shift; exec "$@"'
BOOT = """
hostname=$1 disk=$2
shift 2
echo "$hostname" > /proc/sys/kernel/hostname
ip link set lo up

# Mount the cgroups again, so that their root is the cgroup of this machine.
umount --lazy /sys
mount -t sysfs -o ro sysfs /sys
if [ $# = 0 ]; then
    mount -t cgroup2 cgroup2 /sys/fs/cgroup
else
    mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
    for controllers; do
        mkdir "/sys/fs/cgroup/${controllers#name=}"
        mount -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/${controllers#name=}"
    done
    for name in cpu cpuacct; do [ -e /sys/fs/cgroup/$name ] || ln -s cpu,cpuacct /sys/fs/cgroup/$name; done
fi

# Of the kernel's settings, only those of the network namespace stay writable.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys

mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
cd "$disk"
mkdir etc etc.work lib log
mkdir -m 1777 tmp
mount -t overlay -o "lowerdir=/etc,upperdir=$disk/etc,workdir=$disk/etc.work" overlay /etc
for name in lib log tmp; do mount --no-canonicalize --bind $name /var/$name; done
rm -f /etc/resolv.conf
touch /etc/resolv.conf
mount -o remount,bind,ro /
mount --make-rshared /

# This shell is PID 1, and reaps orphaned processes while it waits.
sleep infinity &
echo booted
wait
"""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """A running simulated machine.

    Attributes:
        pid: The PID of the machine's init process, as the host sees it.
        cgroup: The name of the cgroup that contains all of the machine's processes.
        disk: The file system that holds /etc, /var/lib, /var/log and /var/tmp.
        logs: The folder for the output of the programs, which is not on `disk`.
        programs: The processes that `start` has started, by name.
    """

    pid: int
    cgroup: str
    disk: Disk
    logs: Path
    programs: dict[str, subprocess.Popen] = field(default_factory=dict)

    def path(self, path: str) -> Path:
        """Return the path at which the host can access a file of this machine."""
        return Path(f"/proc/{self.pid}/root{path}")

    def write(self, path: str, text: str) -> None:
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def run(self, *command: object) -> str:
        """Run a command on this machine, and return its output."""
        result = subprocess.run(self._enter(command), capture_output=True, text=True, check=False)
        assert result.returncode == 0, f"{command} failed:\n{result.stdout}{result.stderr}"
        return result.stdout

    def start(self, name: str, *command: object) -> None:
        """Start a program that runs until the machine stops."""
        with (self.logs / f"{name}.log").open("w") as log:
            self.programs[name] = subprocess.Popen(self._enter(command), stdout=log, stderr=log)

    def check_programs(self) -> None:
        """Fail if a program has exited, because the measurements would then be too low."""
        exited = [name for name, process in self.programs.items() if process.poll() is not None]
        assert not exited, f"these programs have exited: {exited}"

    def wait_for(self, condition, what: str) -> None:
        """Poll until `condition` returns a true value. Fail at once if a program exits."""
        eventually(lambda: self.check_programs() or condition(), what, 180, interval=0.02)

    def _enter(self, command) -> list[str]:
        enter = ("nsenter", f"--target={self.pid}", *NAMESPACES, "env", "TMPDIR=/var/tmp")
        return _in_cgroup(f"{self.cgroup}/system", *enter, *command)


@contextmanager
def server_and_node() -> Iterator[tuple[Machine, Machine]]:
    """Yield two new machines whose interfaces `eth0` are connected to each other."""
    with (
        tempfile.TemporaryDirectory(prefix="ekb-", dir="/var/tmp") as folder,
        _machine("server", Path(folder)) as server,
        _machine(NODE_NAME, Path(folder)) as node,
    ):
        link_setup.batch(server.pid, [f"link add eth0 type veth peer name eth0 netns {node.pid}"])
        _configure_interface(server, SERVER_ADDRESS, peer=NODE_ADDRESS)
        _configure_interface(node, NODE_ADDRESS, peer=SERVER_ADDRESS)
        yield server, node


def _configure_interface(machine: Machine, address: str, *, peer: str) -> None:
    """Configure `eth0` so that its counters show only IP packets, with the same sizes as on a cable."""

    def mac(ip: str) -> str:
        return f"02:00:00:00:00:0{ip[-1]}"

    commands = [
        f"link set eth0 address {mac(address)} addrgenmode none gso_max_segs 1",
        "link set eth0 up",
        f"address add {address}/24 dev eth0",
        f"neighbor add {peer} lladdr {mac(peer)} dev eth0",
        f"route add default via {peer}",
    ]
    link_setup.batch(machine.pid, commands)


@contextmanager
def _machine(name: str, folder: Path) -> Iterator[Machine]:
    cgroup = f"{folder.name}-{name}"
    disk = Disk(image=folder / f"{name}.img", folder=folder / name)
    logs = folder / f"{name}-logs"
    logs.mkdir()
    with ExitStack() as stack:
        stack.callback(disk.delete)
        disk.mount()
        stack.callback(sandbox.remove_cgroups, cgroup)
        _create_cgroup(cgroup)
        _create_cgroup(f"{cgroup}/system")
        unshare = ("unshare", *NAMESPACES, "--kill-child", "--mount-proc", "--propagation=slave")
        boot = ("sh", "-ec", BOOT, "boot", name, disk.folder, *_v1_hierarchies())
        # The machine also stops if the benchmark is killed.
        command = _in_cgroup(cgroup, "setpriv", "--pdeathsig=KILL", *unshare, *boot)
        launcher = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(launcher.kill)
        assert launcher.stdout.readline() == "booted\n", f"the machine {name} did not boot"
        machine = Machine(pid=sandbox.first_child(launcher), cgroup=cgroup, disk=disk, logs=logs)
        _delegate_cgroup(cgroup)
        try:
            yield machine
        except BaseException:
            for log in sorted(logs.iterdir()):
                print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n", file=sys.stderr)
            raise
        finally:
            launcher.kill()
            for process in machine.programs.values():
                process.wait()


def _v1_hierarchies() -> list[str]:
    """Return the controllers of each cgroup v1 hierarchy, such as `cpu,cpuacct`. There are none with v2."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    return [controllers for line in lines if (controllers := line.split(":")[1])]


def _cgroup_folders(cgroup: str) -> list[Path]:
    roots = [CGROUPS / each.removeprefix("name=") for each in _v1_hierarchies()] or [CGROUPS]
    return [root / cgroup for root in roots]


def _create_cgroup(cgroup: str) -> None:
    for folder in _cgroup_folders(cgroup):
        folder.mkdir()
        if folder.is_relative_to(CGROUPS / "cpuset"):
            # With cgroup v1, a new cpuset accepts no processes until it has processors and memory.
            for name in ("cpuset.cpus", "cpuset.mems"):
                (folder / name).write_text((folder.parent / name).read_text())


def _delegate_cgroup(cgroup: str) -> None:
    """Move all processes into the child `system`, because cgroup v2 passes on controllers only then."""
    for folder in _cgroup_folders(cgroup):
        for pid in (folder / "cgroup.procs").read_text().split():
            (folder / "system/cgroup.procs").write_text(pid)
        if not _v1_hierarchies():
            for controller in (folder / "cgroup.controllers").read_text().split():
                (folder / "cgroup.subtree_control").write_text(f"+{controller}")


def _in_cgroup(cgroup: str, *command: object) -> list[str]:
    folders = " ".join(map(str, _cgroup_folders(cgroup)))
    return ["sh", "-ec", JOIN_CGROUPS, "join", folders, *map(str, command)]
