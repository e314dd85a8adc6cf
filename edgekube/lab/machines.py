"""Start, find and stop the machines of a simulated cluster (a lab).

Each machine is a group of processes in its own Linux namespaces. The lab's directory contains these entries
for a machine named node1:

- `disks/node1.img` is its disk.
- `node1/` is where that disk is mounted until the lab is stopped, even while the machine has no power.
- `logs/node1/` holds its logs. They are not on its disk, so they include the last lines before a power cut
  and remain readable after the lab is stopped.
"""

import contextlib
import shlex
import shutil
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from edgekube.install.local import sandbox
from edgekube.lab import power
from edgekube.lab.disk import Disk
from edgekube.lab.limits import MachineLimits
from edgekube.lab.state import MachineState, StateFile, initial_state
from edgekube.lab.topology import LabError, LabMachine, LabOptions, Role, lab_machines
from edgekube.lib.filesystem import mounts

MAX_PARALLEL = 8
"""The maximum number of machines that are started or stopped in parallel."""
DISKS = "disks"
LOGS = "logs"
BIND_MOUNT_MARKER = ".bind-mounted"
"""The file that records that the lab has mounted its directory onto itself."""


class Machines:
    """Starts, finds and stops the machines of one simulated cluster."""

    def __init__(self, options: LabOptions) -> None:
        self.options = options
        self.topology = lab_machines(options)
        self.file = StateFile(options.directory)

    def create_state(self) -> None:
        """Create the simulated cluster's state file unless it exists.

        Call this before any machine starts.

        Raises:
            LabError: The directory contains a simulated cluster with different options.
        """
        state = self.file.read()
        if state is None:
            self.file.write(initial_state(self.options, list(self.topology)))
        elif state.options(self.options.directory) != self.options:
            raise LabError(
                f"{self.options.directory} already has a lab (simulated cluster) with other "
                "options. To stop it, run: sudo edgekube lab down --directory "
                f"{shlex.quote(str(self.options.directory))}"
            )

    def mount_disk(self, name: str) -> None:
        """Mount a simulated machine's disk so that the host and all other machines can read it.

        For example, nodes read their join token from the first server's disk. A disk is mounted again after
        each power cut, and that mount reaches running machines only if the lab's directory is a shared mount.
        """
        directory = self.options.directory
        with self.file.lock():
            if not mounts.is_shared(directory):
                if not mounts.is_mounted(directory.resolve()):
                    (directory / BIND_MOUNT_MARKER).touch()
                mounts.make_rshared(directory)
        self.disk(name).mount()

    def start(
        self,
        name: str,
        children: Sequence[tuple[str, Sequence[str]]],
        *,
        descriptor: int = -1,
        host_children: Sequence[tuple[str, Sequence[str]]] = (),
    ) -> None:
        """Start a simulated machine.

        Args:
            name: The name of the machine.
            children: The name and the command of each program that runs on the machine.
            descriptor: A file descriptor that the first program inherits, or -1 for none.
            host_children: Programs that run in the host's network namespace as long as the machine runs.
        """
        self.mount_disk(name)
        # Files that were put on the disk while the machine was off are as durable as on a prepared SD card.
        self.disk(name).sync()
        machine = sandbox.Machine(
            name=name,
            hostname=name,
            run_dir=self.options.directory,
            log_dir=self.log_dir(name),
            files_dir=self.folder(name) / "machine",
            children=children,
            online=self.options.online and self.spec(name).role in {Role.SERVER, Role.NODE},
            host_children=host_children,
        )
        handle = sandbox.launch(machine, (descriptor,) if descriptor >= 0 else ())
        with self.file.edit(name) as state:
            state.handle = handle
            state.plugged = False
        if state.is_limited:
            self.limits(name).apply(handle.pid)

    def set_limited(self, name: str, *, is_limited: bool) -> None:
        """Apply or remove a machine's limits, now and for its later starts."""
        if not is_limited:
            self.limits(name).remove()
        elif self.running(name) and not self.state(name).is_limited:
            self.limits(name).apply(self.pid(name))
        with self.file.edit(name) as state:
            state.is_limited = is_limited

    def cut_power(self, name: str, disconnect: Callable[[], None]) -> None:
        """Cut the power of a simulated machine. Do nothing if it is not running.

        Args:
            name: The name of the machine.
            disconnect: A function that disconnects the machine's network.
        """

        def isolate() -> None:
            disconnect()
            # A process cannot exit while it waits for the slow disk.
            self.limits(name).remove()

        if self.running(name):
            handle = self.handle(name)
            processes = partial(power.namespace_processes, handle.pid)
            power.cut_power(self.disk(name), processes, disconnect=isolate)
            sandbox.wait_for_exit(handle, power.EXIT_TIMEOUT_SECONDS)
        with self.file.edit(name) as state:
            state.handle = None
            state.plugged = False

    def kill_all(self) -> None:
        """Kill all simulated machines and remove their cgroups.

        This includes machines that the simulated cluster's state file does not list.
        """
        try:
            state = self.file.read()
        except LabError:
            state = None
        for name in self.topology:
            self.limits(name).remove()
        known = state.machines.values() if state is not None else ()
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            list(pool.map(sandbox.kill, [machine.handle for machine in known if machine.handle is not None]))
        sandbox.kill_strays(self.options.directory)
        for name in self.topology:
            sandbox.remove_cgroups(self.cgroup(name))

    def release_disks(self, *, keep: bool) -> None:
        """Unmount all disks of the stopped machines, including disks that the topology does not list.

        The disks and the logs are deleted unless `keep` is True.
        """
        directory = self.options.directory
        names = {*self.topology, *(image.stem for image in (directory / DISKS).glob("*"))}
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            list(pool.map(Disk.unmount if keep else Disk.delete, map(self.disk, names)))
        if (directory / BIND_MOUNT_MARKER).exists():
            mounts.unmount_bind(directory.resolve())
            (directory / BIND_MOUNT_MARKER).unlink()
        if not keep:
            for name in names:
                shutil.rmtree(self.folder(name), ignore_errors=True)
                shutil.rmtree(self.log_dir(name), ignore_errors=True)
            for folder in (directory / DISKS, directory / LOGS):
                with contextlib.suppress(OSError):
                    folder.rmdir()

    def delete_state(self) -> None:
        """Delete the simulated cluster's state file."""
        for file in (self.file.path, *self.options.directory.glob(f".{self.file.path.name}.*")):
            file.unlink(missing_ok=True)

    def state(self, name: str) -> MachineState:
        """Return the recorded state of a machine. Raise LabError if there is no such lab or machine."""
        return self.file.require().machines[self.spec(name).name]

    def spec(self, name: str) -> LabMachine:
        """Return a simulated machine's role, network connections and routes.

        Raises:
            LabError: No machine has this name.
        """
        if name not in self.topology:
            raise LabError(
                f"the simulated cluster has no machine {name!r}. Choose from: {', '.join(self.topology)}"
            )
        return self.topology[name]

    def running(self, name: str) -> bool:
        """Return True if a simulated machine is powered on."""
        handle = self.state(name).handle
        return handle is not None and sandbox.alive(handle)

    def handle(self, name: str) -> sandbox.MachineRef:
        """Return the reference to a simulated machine's supervisor process.

        Raises:
            LabError: The machine is not running.
        """
        handle = self.state(name).handle
        if handle is None or not sandbox.alive(handle):
            raise LabError(f"{name} has no power. To turn it on, run: sudo edgekube lab power {name} on")
        return handle

    def pid(self, name: str) -> int:
        """Return the host PID of the supervisor process of a running simulated machine."""
        return self.handle(name).pid

    def folder(self, name: str) -> Path:
        """Return the directory that holds a simulated machine's files."""
        return self.options.directory / name

    def log_dir(self, name: str) -> Path:
        """Return the directory that holds the logs of a simulated machine's programs."""
        return self.options.directory / LOGS / name

    def disk(self, name: str) -> Disk:
        """Return a simulated machine's disk, which may not exist yet."""
        image = self.options.directory / DISKS / f"{name}.img"
        return Disk(image=image, folder=self.folder(name), size_bytes=self.options.disk_bytes)

    def limits(self, name: str) -> MachineLimits:
        """Return the object that limits a simulated machine's disk and memory."""
        return MachineLimits(cgroup=self.cgroup(name), disk=self.disk(name))

    def cgroup(self, name: str) -> str:
        """Return the cgroup that contains all other cgroups of a simulated machine."""
        return f"/{self.options.name}-{name}"
