"""Manage the network connections between simulated machines and their simulated switch.

The faults that are set on a connection, such as packet loss and latency, persist across simulated power cuts.
"""

import contextlib
from collections.abc import Iterator

from edgekube.lab import link_faults, link_setup
from edgekube.lab.machines import Machines
from edgekube.lab.state import MachineState
from edgekube.lab.topology import LabError, LinkPair

SWITCH = "switch"


class MachineLinks:
    """Connects simulated machines to their switch, and applies packet loss and latency."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._netem: bool | None = None

    def plug(self, name: str) -> None:
        """Connect a simulated machine to the simulated switch.

        Any network faults that were set for the machine, such as packet loss, are applied again.
        """
        spec = self._machines.spec(name)
        link_setup.plug(self._machines.pid(SWITCH), self._machines.pid(name), spec)
        with self._machines.file.edit(name) as state:
            state.plugged = True
            if state.loss or state.latency or state.relay or state.link != "up":
                self._apply(name, spec.cables[0], state)

    def unplug(self, name: str) -> None:
        """Disconnect all network cables of a simulated machine until the next `plug`."""
        if self._machines.state(name).plugged and self._machines.running(SWITCH):
            ports = [f"link set {cable.port} down" for cable in self._machines.spec(name).cables]
            link_setup.batch(self._machines.pid(SWITCH), ports)

    @contextlib.contextmanager
    def edit(self, name: str) -> Iterator[MachineState]:
        """Yield a simulated machine's state for editing, and then apply its network faults.

        The faults, such as packet loss and latency, are validated before they are applied.
        """
        cables = self._machines.spec(name).cables
        if len(cables) != 1:
            raise LabError(
                f"{name} has {len(cables)} simulated network cables, but network faults can be set only "
                "for a machine that has exactly one"
            )
        with self._machines.file.edit(name) as state:
            yield state
            link_faults.check(state)
            if state.plugged and self._machines.running(name):
                self._apply(name, cables[0], state)

    def _apply(self, name: str, cable: LinkPair, state: MachineState) -> None:
        switch = self._machines.pid(SWITCH)
        if self._netem is None:
            self._netem = link_faults.has_netem(switch)
        if self._netem:
            link_faults.apply_netem(switch, self._machines.pid(name), cable, state)
        else:
            self._apply_loss(switch, name, state.loss)
            if state.relay:
                link_faults.stop_relay(switch, cable, state.relay)
            state.relay = link_faults.start_relay(switch, cable, state.latency) if state.latency else 0
        link_setup.batch(switch, [f"link set {cable.port} {state.link}"])

    def _apply_loss(self, switch: int, name: str, percent: float) -> None:
        machines = self._machines.file.require().machines
        before = {other: machine.loss for other, machine in machines.items() if machine.loss}
        after = {other: loss for other, loss in {**before, name: percent}.items() if loss}
        if before or after:
            ports = {self._machines.spec(other).cables[0].port: loss for other, loss in after.items()}
            link_faults.apply_losses(switch, ports)
