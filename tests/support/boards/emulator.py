"""An arm64 board emulated by QEMU, without a battery-backed clock.

A stand-in for the Raspberry Pi firmware boots it from its FAT partition.
"""

import contextlib
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from hw_tests.board import Board, eventually
from tests.support.boards import cards, firmware, image
from tests.support.machines.images import remove, run
from tests.support.machines.nspawn import LAPTOP, NETWORK, Lan, ip, mac

TIMEOUT_SECONDS = 900
HOST = 30
ADDRESS = f"{NETWORK}.{HOST}"
CMDLINE = (
    "console=ttyAMA0 root=/dev/vda quiet mitigations=off cryptomgr.notests audit=0 "
    f"systemd.journald.forward_to_console=1 address={ADDRESS}/24 gateway={LAPTOP}\n"
)
# Emulate one CPU. On a busy machine, two CPUs spend their time waiting for each other.
QEMU = (
    *(
        "setpriv",
        "--pdeathsig",
        "KILL",
        "qemu-system-aarch64",
        "-M",
        "virt",
        "-cpu",
        "cortex-a72",
        "-accel",
        "tcg",
    ),
    *("-nodefaults", "-display", "none", "-no-reboot", "-rtc", "base=1970-01-02"),
    *(
        "-device",
        "i6300esb",
        "-device",
        "virtio-rng-pci",
        "-netdev",
        "tap,id=lan,ifname=board,script=no,downscript=no",
    ),
    *("-device", f"virtio-net-pci,netdev=lan,romfile=,mac={mac(HOST)}"),
)
# On a Raspberry Pi, the kernel passes this argument of reboot(2) to the firmware.
TRYBOOT = "Restarting system with command '0 tryboot'"


def flash(folder: Path) -> Path:
    """Create a boot directory like that of Raspberry Pi OS 12, with a kernel that runs in QEMU."""
    cards.write_files(cards.flash(folder, "pi-os-12"), {"cmdline.txt": CMDLINE})
    shutil.copy(image.kernel(), folder / "kernel8.img")
    shutil.copy(image.initramfs(), folder / "initramfs8")
    return folder


class Emulator:
    """An emulated board that has power while the file `plug` exists.

    A power cut loses everything that the board's kernel has not yet written to disk.
    """

    def __init__(self, lan: Lan, *, memory_mib: int = 1024, cores: int = 1) -> None:
        self.lan = lan
        self._memory_mib = memory_mib
        self._cores = cores
        self.plug, self.disk, self.card = (lan.directory / name for name in ("plug", "root.img", "boot.img"))
        self.boots: list[firmware.Boot] = []
        self.kernel_arguments = ""
        """Additional arguments for the following boots."""
        self._ended = threading.Event()
        self._off = threading.Event()

    @contextlib.contextmanager
    def running(self, boot: Path, package: Path) -> Iterator[None]:
        image.write_disk(self.disk, package)
        run("mkfs.vfat", "-C", "-F", "32", self.card, 256 << 10)
        run("mcopy", "-s", "-i", self.card, *boot.iterdir(), "::")
        ip(self.lan.namespace, "tuntap add board mode tap", "link set board master lan up")
        self.plug.touch()
        thread = threading.Thread(target=self._supervise)
        thread.start()
        try:
            yield
        finally:
            self._ended.set()
            thread.join()

    def wait_for_first_boot(self) -> Board:
        """Wait until the board has applied its prepared card, and return its SSH connection."""
        proxy = " ".join(self.lan.command(["setpriv", "--pdeathsig", "KILL", "busybox", "nc", "%h", "%p"]))
        board = Board(
            f"pi@{ADDRESS}", ("-F", str(self.lan.ssh_config), f"-oProxyCommand={proxy}"), TIMEOUT_SECONDS
        )
        log = "/boot/firmware/edgekube-first-boot.log"
        script = f"until [ -s {log} ]; do sleep 8; done; cat {log}"
        text = eventually(
            lambda: board.attempt(script).stdout,
            "the first boot has finished",
            seconds=TIMEOUT_SECONDS,
            pause=5,
        )
        assert text.endswith("done\n"), text
        return board

    def cut_power(self) -> None:
        """Cut the power, and then restore it."""
        self._off.clear()
        self.plug.unlink()
        assert self._off.wait(60)
        self.plug.touch()

    def console(self, boot: int = -1) -> str:
        file = self.lan.directory / f"console-{boot % len(self.boots)}.log"
        return file.read_text(errors="replace") if file.exists() else ""

    def _supervise(self) -> None:
        tryboot = False
        while not self._ended.wait(0.1):
            if not self.plug.exists():
                tryboot = False
                self._off.set()
                continue
            with subprocess.Popen(self._command(tryboot=tryboot), stdin=subprocess.DEVNULL) as qemu:
                while qemu.poll() is None and self.plug.exists() and not self._ended.wait(0.1):
                    pass
                qemu.kill()
            assert qemu.returncode <= 0, "qemu failed"
            tryboot = TRYBOOT in self.console()

    def _command(self, *, tryboot: bool) -> list[str]:
        folder = self.lan.directory / "loaded"
        remove(folder)
        folder.mkdir()
        # Read the file system even if it was not cleanly unmounted, as the firmware does.
        run("env", "MTOOLS_SKIP_CHECK=1", "mcopy", "-s", "-i", self.card, "::*", folder)
        boot = firmware.load(folder, tryboot=tryboot)
        # Only Raspberry Pi kernels support cgroup_enable=. Emulate its effect for the Debian kernel.
        cmdline = (
            boot.cmdline.replace("cgroup_disable=memory", "") if boot.has_memory_cgroup else boot.cmdline
        )
        args = [
            *QEMU,
            "-m",
            self._memory_mib,
            "-smp",
            self._cores,
            "-kernel",
            boot.kernel,
            "-initrd",
            boot.initramfs,
            "-append",
            f"{cmdline} {self.kernel_arguments}",
        ]
        # The cache mode does not change what a power cut loses. QEMU passes each write to the host's kernel,
        # which keeps running, and the guest's own page cache ends with QEMU.
        for file in (self.disk, self.card):
            args += ["-drive", f"file={file},format=raw,if=virtio,cache=unsafe"]
        args += ["-serial", f"file:{self.lan.directory}/console-{len(self.boots)}.log"]
        self.boots.append(boot)
        return self.lan.command(args)
