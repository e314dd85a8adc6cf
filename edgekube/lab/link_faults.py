"""Simulate packet loss and latency between the machines of a simulated cluster.

If the kernel has netem (see tc-netem(8)), netem provides both. Otherwise, an nftables rule in the simulated
switch drops frames, and a small relay process between the machine and the switch delays them.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from edgekube.install.local import sandbox
from edgekube.lab import relay
from edgekube.lab.link_setup import batch, run_in
from edgekube.lab.state import MachineState
from edgekube.lab.topology import LabError, LinkPair, bridge

LOSS_STEPS = 100_000
"""The resolution of the nftables loss rule, which is a thousandth of a percent."""
NETEM_QUEUE_FRAMES = 20_000
"""The maximum number of frames in netem's queue."""
MAX_LATENCY_MS = 60_000.0
TABLE = "table bridge lab_loss"


def check(state: MachineState) -> None:
    """Raise LabError if a simulated machine's packet loss or latency setting is out of range."""
    if not 0 <= state.loss <= 100:
        raise LabError(f"packet loss must be from 0 to 100 percent, got {state.loss:g}")
    if not 0 <= state.latency <= MAX_LATENCY_MS:
        raise LabError(f"latency must be from 0 to {MAX_LATENCY_MS:g} milliseconds, got {state.latency:g}")


def has_netem(switch: int) -> bool:
    """Return True if the kernel supports netem.

    `switch` is the PID of the simulated switch's supervisor process, in whose network namespace the test
    runs.
    """
    if shutil.which("tc") is None:
        return False
    try:
        run_in(switch, ("tc", "qdisc", "replace", "dev", "lo", "root", "netem", "delay", "1ms"))
        run_in(switch, ("tc", "qdisc", "delete", "dev", "lo", "root"))
    except LabError:
        return False
    return True


def netem_line(interface: str, state: MachineState) -> str:
    """Return the `tc -batch` command that applies the loss and latency to an interface."""
    if not state.loss and not state.latency:
        return f"qdisc replace dev {interface} root noqueue"
    return (
        f"qdisc replace dev {interface} root netem limit {NETEM_QUEUE_FRAMES} "
        f"delay {state.latency:g}ms loss {state.loss:g}%"
    )


def apply_netem(switch: int, machine: int, cable: LinkPair, state: MachineState) -> None:
    """Apply packet loss and latency to a simulated machine's network connection with netem.

    Both ends of the connection are configured.

    Args:
        switch: The PID of the supervisor process of the simulated switch.
        machine: The PID of the supervisor process of the machine.
        cable: The veth pair between the switch and the machine.
        state: The machine's state, which holds the loss and latency.
    """
    for pid, interface in ((switch, cable.port), (machine, cable.interface)):
        run_in(pid, ("tc", "-batch", "-"), netem_line(interface, state) + "\n")


def loss_rules(losses: Mapping[str, float]) -> str:
    """Return the nft(8) script that drops frames on the simulated switch, in both directions.

    `losses` maps each switch port to its packet loss in percent. The script replaces all existing packet loss
    rules.
    """
    rules = [
        f"  {side} {{ {port}, {_far(port)} }}{_random_match(percent)} drop"
        for port, percent in sorted(losses.items())
        if percent
        for side in ("iifname", "oifname")
    ]
    chain = [" chain forward {", "  type filter hook forward priority 0; policy accept;", *rules, " }"]
    return "\n".join([TABLE, f"delete {TABLE}", f"{TABLE} {{", *chain, "}", ""])


def _random_match(percent: float) -> str:
    """Return the nft expression that matches this percentage of frames at random."""
    # nft rejects a comparison that is always true.
    return f" numgen random mod {LOSS_STEPS} < {round(percent * LOSS_STEPS / 100)}" if percent < 100 else ""


def apply_losses(switch: int, losses: Mapping[str, float]) -> None:
    """Make each port of the simulated switch drop a percentage of its frames, using nftables.

    Raises:
        LabError: The rules could not be applied.
    """
    if shutil.which("nft") is None:
        raise LabError(
            "this kernel lacks netem, so simulating packet loss requires nft. Run: apt-get install nftables"
        )
    run_in(switch, ("nft", "-f", "-"), loss_rules(losses))


def start_relay(switch: int, cable: LinkPair, milliseconds: float) -> int:
    """Start a relay process that delays a simulated machine's traffic, and return its PID.

    Args:
        switch: The PID of the supervisor process of the simulated switch.
        cable: The connection between the machine and the switch.
        milliseconds: The delay in each direction.

    Raises:
        LabError: The relay process could not be started.
    """
    near = _near(cable.port)
    far = _far(cable.port)
    batch(switch, [f"link add {near} type veth peer name {far}", f"link set {near} up"])
    command = [
        "nsenter",
        "-t",
        str(switch),
        "-n",
        "-p",
        "--",
        sys.executable,
        "-I",
        "-S",
        str(relay.__file__),
        cable.port,
        near,
        f"{milliseconds:g}",
    ]
    with tempfile.TemporaryFile() as stderr:
        launcher = subprocess.Popen(  # noqa: S603 - our own program
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            start_new_session=True,
            cwd="/",
        )
        pid = sandbox.first_child(launcher)
        output = launcher.stdout
        ready = output is not None and output.readline().startswith(b"ready")
        if output is not None:
            output.close()
        if not ready:
            stderr.seek(0)
            raise LabError(
                f"cannot start the relay that delays frames: {stderr.read().decode(errors='replace')[-300:]}"
            )
    # The process keeps running after this one exits. Prevent the ResourceWarning from Popen.
    launcher.returncode = 0
    batch(switch, [f"link set {cable.port} nomaster", f"link set {far} master {bridge(cable.lan)} up"])
    return pid


def stop_relay(switch: int, cable: LinkPair, pid: int) -> None:
    """Stop delaying a simulated machine's network traffic by killing its relay process.

    The machine's port on the simulated switch is then attached directly to its bridge again.

    Args:
        switch: The PID of the supervisor process of the simulated switch.
        cable: The connection between the machine and the switch. It is not an error if the switch port no
            longer exists.
        pid: The PID of the relay process, which delays the Ethernet frames.
    """
    if _is_relay(pid):
        os.kill(pid, signal.SIGKILL)
    script = (
        f"ip link delete {_near(cable.port)} 2>/dev/null\n"
        f"ip link set {cable.port} master {bridge(cable.lan)} 2>/dev/null\ntrue"
    )
    run_in(switch, ("sh", "-c", script))


def _is_relay(pid: int) -> bool:
    try:
        return bool(pid) and str(relay.__file__).encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def _near(port: str) -> str:
    """Return the name of the veth end that connects a switch port's relay process to the bridge."""
    return f"q{port[1:]}"


def _far(port: str) -> str:
    """Return the name of the veth end that takes the place of a switch port on its bridge.

    This veth is used while a relay process delays the port's traffic.
    """
    return f"r{port[1:]}"
