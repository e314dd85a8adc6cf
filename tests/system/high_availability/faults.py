"""Defines the faults that the tests inject into a server.

Each fault is a context manager, and lasts until its `with` block ends.
"""

import contextlib
import os
import signal
from functools import partial

from tests.support.disks import fill_disk

DISK_BYTES = 600 << 20


@contextlib.contextmanager
def send_signal(program, signal_number, control_plane, name):
    os.kill(control_plane.processes(name)[program], signal_number)
    yield


@contextlib.contextmanager
def power_cut(control_plane, name):
    control_plane.lab.power(name, "off")
    yield
    control_plane.lab.power(name, "on")


@contextlib.contextmanager
def frozen(control_plane, name):
    pids = control_plane.processes(name).values()
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    yield
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def partitioned(control_plane, name):
    control_plane.lab.link(name, "down")
    yield
    control_plane.lab.link(name, "up")


@contextlib.contextmanager
def one_way_partition(hook, side, control_plane, name):
    """Drop the traffic from or to the other servers. Clients and nodes can still reach this one."""
    others = ", ".join(control_plane.lab.address(other) for other in control_plane.names if other != name)
    chain = f"chain cut {{ type filter hook {hook} priority 0; ip {side} {{ {others} }} drop; }}"
    control_plane.lab.run(name, ["nft", f"table ip fault {{ {chain}; }}"]).check_returncode()
    yield
    control_plane.lab.run(name, ["nft", "delete table ip fault"]).check_returncode()


@contextlib.contextmanager
def slowed(control_plane, name):
    control_plane.lab.latency(name, 150)
    yield
    control_plane.lab.latency(name, 0)


@contextlib.contextmanager
def disk_full(control_plane, name):
    """Fill the disk and restart etcd, which would otherwise keep using its preallocated space."""
    root = control_plane.lab.paths_of(name).root
    fill_disk(root / "filler")
    os.kill(control_plane.processes(name)["etcd"], signal.SIGKILL)
    for spare in root.glob("etcd/member/wal/*.tmp"):
        spare.rename(root / f"filler-{spare.name}")
    fill_disk(root / "filler")
    yield
    for filler in root.glob("filler*"):
        filler.unlink()


FAULTS = {
    "killed": partial(send_signal, "server", signal.SIGKILL),
    "stopped": partial(send_signal, "server", signal.SIGTERM),
    "power-cut": power_cut,
    "frozen": frozen,
    "partitioned": partitioned,
    "deaf": partial(one_way_partition, "input", "saddr"),
    "mute": partial(one_way_partition, "output", "daddr"),
    "slowed": slowed,
    "disk-full": disk_full,
    "broker-killed": partial(send_signal, "mosquitto", signal.SIGKILL),
}
