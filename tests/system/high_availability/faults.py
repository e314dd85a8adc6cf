"""What befalls a master; each lasts while its context is open."""

import contextlib
import os
import shutil
import signal
import subprocess
from functools import partial

DISK = "size=600m"


@contextlib.contextmanager
def signalled(program, number, masters, name):
    os.kill(masters.processes(name)[program], number)
    yield


@contextlib.contextmanager
def power_cut(masters, name):
    # The cable first: the kernel would close the machine's connections, as no dead board does.
    with partitioned(masters, name):
        masters.lab.power(name, "off")
        yield
        masters.lab.power(name, "on")


@contextlib.contextmanager
def frozen(masters, name):
    pids = masters.processes(name).values()
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    yield
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def partitioned(masters, name):
    masters.lab.link(name, "down")
    yield
    masters.lab.link(name, "up")


@contextlib.contextmanager
def one_way(hook, side, masters, name):
    """Drop what comes from, or goes to, the other masters; clients and nodes still reach it."""
    others = ", ".join(masters.lab.address(other) for other in masters.names if other != name)
    chain = f"chain cut {{ type filter hook {hook} priority 0; ip {side} {{ {others} }} drop; }}"
    masters.lab.run(name, ["nft", f"table ip fault {{ {chain}; }}"]).check_returncode()
    yield
    masters.lab.run(name, ["nft", "delete table ip fault"]).check_returncode()


@contextlib.contextmanager
def slowed(masters, name):
    masters.lab.latency(name, 150)
    yield
    masters.lab.latency(name, 0)


@contextlib.contextmanager
def disk_full(masters, name):
    """Fill the disk, and restart etcd: it would live for long on the room that it has reserved."""
    root = masters.lab.paths_of(name).root
    subprocess.run(
        ["mount", "-o", f"remount,size={shutil.disk_usage(root).used + (1 << 20)}", root], check=True
    )
    os.kill(masters.processes(name)["etcd"], signal.SIGKILL)
    for spare in root.glob("etcd/member/wal/*.tmp"):
        spare.rename(root / f"filler-{spare.name}")
    with contextlib.suppress(OSError):
        (root / "filler").write_bytes(bytes(2 << 20))
    yield
    for filler in root.glob("filler*"):
        filler.unlink()
    subprocess.run(["mount", "-o", f"remount,{DISK}", root], check=True)


@contextlib.contextmanager
def small_disk(folder):
    folder.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", DISK, "disk", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


FAULTS = {
    "killed": partial(signalled, "server", signal.SIGKILL),
    "stopped": partial(signalled, "server", signal.SIGTERM),
    "power-cut": power_cut,
    "frozen": frozen,
    "partitioned": partitioned,
    "deaf": partial(one_way, "input", "saddr"),
    "mute": partial(one_way, "output", "daddr"),
    "slowed": slowed,
    "disk-full": disk_full,
    "broker-killed": partial(signalled, "mosquitto", signal.SIGKILL),
}
