"""Store the state of a running simulated cluster in a JSON file that all processes share."""

import contextlib
import fcntl
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import msgspec

from edgekube.config.paths import LAB_STATE
from edgekube.install.local.sandbox import MachineRef
from edgekube.lab.topology import LabError, LabOptions
from edgekube.lib.filesystem.files import opened_folder, write_atomic

FILE = LAB_STATE


class MachineState(msgspec.Struct, omit_defaults=True):
    """The recorded state of a simulated machine: its supervisor process and its network faults."""

    handle: MachineRef | None = None
    plugged: bool = True
    link: str = "up"
    loss: float = 0.0
    """The percentage of frames that are dropped, in each direction."""
    latency: float = 0.0
    """The delay added to each frame in each direction, in milliseconds."""
    relay: int = 0
    """The PID of the relay process that delays the link's frames, or 0 if there is none."""
    is_limited: bool = False
    """Whether the machine has the disk speed and the memory of a small board."""


class LabState(msgspec.Struct):
    """The options with which a simulated cluster was created, and the state of each machine."""

    created_with: LabOptions
    machines: dict[str, MachineState]

    def options(self, directory: Path) -> LabOptions:
        """Return the options with which the simulated cluster in `directory` was created."""
        return replace(self.created_with, directory=directory)


def initial_state(options: LabOptions, names: list[str]) -> LabState:
    """Return the initial state of a simulated cluster, in which no machine is running."""
    return LabState(options, {name: MachineState() for name in names})


class StateFile:
    """The state file of a simulated cluster. Every writer locks its directory with flock(2)."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / FILE

    def read(self) -> LabState | None:
        """Return the simulated cluster's state, or None if no such cluster exists.

        Raises:
            LabError: The state file is damaged.
        """
        try:
            return msgspec.json.decode(
                self.path.read_bytes(), type=LabState, dec_hook=lambda _type, text: Path(text)
            )
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, OSError) as error:
            raise LabError(f"{self.path}: {error}") from error

    def require(self) -> LabState:
        """Return the state. Raise LabError if the directory has no lab or the file cannot be read."""
        state = self.read()
        if state is None:
            raise LabError(
                f"no lab in {self.path.parent}. To start a simulated cluster, run: sudo edgekube lab up"
            )
        return state

    def write(self, state: LabState) -> None:
        """Replace the contents of the simulated cluster's state file."""
        with self.lock():
            self._write(state)

    @contextlib.contextmanager
    def edit(self, machine: str) -> Iterator[MachineState]:
        """Lock the state file, yield a simulated machine's state for editing, and write it back.

        Raises:
            LabError: The simulated cluster or the machine does not exist.
        """
        with self.lock():
            state = self.require()
            if machine not in state.machines:
                raise LabError(
                    f"the simulated cluster has no machine {machine!r}. "
                    f"Choose from: {', '.join(state.machines)}"
                )
            yield state.machines[machine]
            self._write(state)

    @contextlib.contextmanager
    def lock(self) -> Iterator[None]:
        """Exclude all other threads and processes that change this simulated cluster."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with opened_folder(self.path.parent) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield

    def _write(self, state: LabState) -> None:
        write_atomic(self.path, msgspec.json.encode(state, enc_hook=os.fspath))
