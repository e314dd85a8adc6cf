"""Start, find and stop the machines of a simulated cluster (a lab).

Each machine is a group of processes in its own Linux namespaces.
"""

import shlex
import shutil
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from edgekube.lab.state import LabState, StateFile, initial_state
from edgekube.lab.topology import LabError, LabMachine, LabOptions, Role, lab_machines
from edgekube.machine import sandbox

MAX_PARALLEL = 8
"""The maximum number of machines that are started or stopped in parallel."""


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
        machine = sandbox.Machine(
            name=name,
            hostname=name,
            run_dir=self.options.directory,
            log_dir=self.options.directory / name / "logs",
            children=children,
            online=self.options.online and self.spec(name).role in {Role.SERVER, Role.NODE},
            host_children=host_children,
        )
        handle = sandbox.launch(machine, (descriptor,) if descriptor >= 0 else ())
        with self.file.edit(name) as state:
            state.handle = handle
            state.plugged = False

    def cut_power(self, name: str) -> None:
        """Simulate a power cut by killing a simulated machine. Do nothing if it is not running."""
        with self.file.edit(name) as state:
            handle = state.handle
            state.handle = None
            state.plugged = False
        if handle is not None:
            sandbox.kill(handle)

    def kill_all(self) -> None:
        """Kill all simulated machines and remove their cgroups.

        This includes machines that the simulated cluster's state file does not list.
        """
        try:
            state = self.file.read()
        except LabError:
            state = None
        known = state.machines.values() if state is not None else ()
        with ThreadPoolExecutor(MAX_PARALLEL) as pool:
            list(pool.map(sandbox.kill, [machine.handle for machine in known if machine.handle is not None]))
        sandbox.kill_strays(self.options.directory)
        for name in self.topology:
            sandbox.remove_cgroups(self.cgroup(name))

    def delete_state(self, *, keep: bool) -> None:
        """Delete the simulated cluster's state file.

        The directories of its machines are also deleted unless `keep` is True.
        """
        for file in (self.file.path, *self.options.directory.glob(f".{self.file.path.name}.*")):
            file.unlink(missing_ok=True)
        if not keep:
            for name in self.topology:
                shutil.rmtree(self.folder(name), ignore_errors=True)

    def state(self) -> LabState:
        """Return the simulated cluster's recorded state. Raise LabError if it is not running."""
        state = self.file.read()
        if state is None:
            raise LabError(
                f"no lab in {self.options.directory}. To start a simulated cluster, run: sudo edgekube lab up"
            )
        return state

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
        handle = self.state().machines[self.spec(name).name].handle
        return handle is not None and sandbox.alive(handle)

    def handle(self, name: str) -> sandbox.MachineRef:
        """Return the reference to a simulated machine's supervisor process.

        Raises:
            LabError: The machine is not running.
        """
        handle = self.state().machines[self.spec(name).name].handle
        if handle is None or not sandbox.alive(handle):
            raise LabError(f"{name} has no power. To turn it on, run: sudo edgekube lab power {name} on")
        return handle

    def pid(self, name: str) -> int:
        """Return the host PID of the supervisor process of a running simulated machine."""
        return self.handle(name).pid

    def folder(self, name: str) -> Path:
        """Return the directory that holds a simulated machine's files."""
        return self.options.directory / name

    def cgroup(self, name: str) -> str:
        """Return the parent cgroup of all pods on a simulated machine."""
        return f"/{self.options.name}-{name}"
