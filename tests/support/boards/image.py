"""Builds a Debian 13 image with systemd, ssh and podman for an emulated arm64 board.

The build runs no arm64 programs.
"""

import lzma
import shutil
from pathlib import Path

from edgekube.host.runtime.image_archive import write_archive
from edgekube.lab import demo
from tests.support.machines.images import Image, cached, remove, run
from tests.support.machines.nspawn import LAPTOP
from tools.deb.runtime import LIBRARIES

PACKAGES = (
    *(
        "base-files",
        "bash",
        "dash",
        "coreutils",
        "findutils",
        "grep",
        "sed",
        "mawk",
        "tar",
        "hostname",
        "libc-bin",
    ),
    *("mount", "util-linux", "kmod", "procps", "iproute2", "nftables", "dosfstools", "tzdata", "diffutils"),
    *("systemd-sysv", "dbus", "udev", "openssh-server", "sudo"),
    *("podman", "crun", "conmon", "netavark", "busybox-static", "linux-image-arm64"),
    *("btrfs-progs", "e2fsprogs", "rsync", "restic", "xdelta3"),
    *(name.split()[0] for name in LIBRARIES),
)
UNUSED = (
    "usr/share/{doc,man,locale} usr/lib/linux-image-* "
    "usr/lib/modules/*/kernel/{sound,drivers/{gpu,media,iio,scsi,usb,infiniband,net/{wireless,ethernet}}}"
)
MODULES = ("virtio_blk", "virtio_net", "virtio_rng", "ext4", "vfat", "nls_cp437", "nls_ascii", "i6300esb")
# Each of these units adds seconds to every emulated boot, and no test needs it.
MASKED = (
    *(
        "getty.target",
        "timers.target",
        "ldconfig.service",
        "e2scrub_reap.service",
        "systemd-hwdb-update.service",
    ),
    *(
        "systemd-journal-catalog-update.service",
        "systemd-sysusers.service",
        "systemd-binfmt.service",
        "modprobe@.service",
    ),
    *(
        "sys-kernel-debug.mount",
        "sys-kernel-tracing.mount",
        "dev-hugepages.mount",
        "systemd-firstboot.service",
    ),
)
DEMO_ARCHIVE = "var/lib/edgekube/agent/images/demo.tar"
GENERATORS = ("systemd-fstab-generator", "systemd-run-generator", "systemd-debug-generator")
FILES = {
    "etc/fstab": "/dev/vdb /boot/firmware vfat defaults,x-systemd.device-timeout=0 0 0\n",
    "etc/hostname": "raspberrypi\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 raspberrypi\n",
    "etc/resolv.conf": f"nameserver {LAPTOP}\n",
    "etc/systemd/system.conf.d/slow.conf": "[Manager]\nDefaultTimeoutStartSec=600\n",
    "etc/systemd/system/systemd-udev-trigger.service.d/disks.conf": (
        "[Service]\nExecStart=\nExecStart=udevadm trigger --action=add --subsystem-match=block\n"
    ),
}
INIT = """#!/bin/busybox sh
set -e
/bin/busybox mount -t proc proc /proc
mount -t devtmpfs dev /dev
for module in /modules/*; do insmod $module || true; done
until [ -b /dev/vda ]; do sleep 0.1; done
ip address add $address dev eth0
ip link set eth0 up
ip route add default via $gateway
mount -t ext4 -o noatime /dev/vda /root
mount -o move /dev /root/dev
exec switch_root /root /sbin/init
"""


def unpacked() -> Path:
    """Return a directory with the extracted packages.

    Their maintainer scripts are not run, because they would take an hour under emulation.
    """

    def build(root: Path) -> None:
        options = ("--variant=extract", "--skip=check/qemu", "--architectures=arm64")
        run(
            "mmdebstrap",
            *options,
            f"--include={','.join(PACKAGES)}",
            "trixie",
            root,
            Image("trixie").source(),
        )
        run("bash", "-c", f"rm -rf {UNUSED}", cwd=root)
        run("depmod", "-b", root, next((root / "usr/lib/modules").iterdir()).name)

    return cached("arm64", (PACKAGES, UNUSED), build)


def kernel() -> Path:
    return next(unpacked().glob("boot/vmlinuz-*"))


def initramfs() -> Path:
    """Return an initramfs that mounts the root disk and configures the network.

    It reads `address=` and `gateway=` from the kernel command line.
    """

    def build(folder: Path) -> None:
        tree = folder / "tree"
        release = kernel().name.removeprefix("vmlinuz-")
        for name in ("bin", "dev", "modules", "proc", "root"):
            (tree / name).mkdir(parents=True)
        lines = run(
            "modprobe", "-d", unpacked(), "-S", release, "--show-depends", "-a", *MODULES
        ).splitlines()
        modules = dict.fromkeys(Path(line.split()[1]) for line in lines if line.startswith("insmod"))
        for number, module in enumerate(modules):
            (tree / f"modules/{number:02}.ko").write_bytes(lzma.decompress(module.read_bytes()))
        shutil.copy(unpacked() / "usr/bin/busybox", tree / "bin")
        (tree / "init").write_text(INIT)
        (tree / "init").chmod(0o755)
        run("sh", "-c", "find . | busybox cpio -o -H newc > ../initramfs", cwd=tree)

    return cached("arm64-initramfs", (unpacked().name, MODULES, INIT), build) / "initramfs"


def write_disk(disk: Path, package: Path) -> None:
    """Write a root file system image that includes the edgekube package and the demo image."""
    root = disk.with_suffix(".tree")
    run("cp", "-al", unpacked(), root)
    # The maintainer scripts would create users, PAM settings and enabled units. These are the same on every
    # architecture, so copy them from the native image.
    run("cp", "-a", "--remove-destination", Image("trixie").root() / "etc", root)
    (root / "etc/ld.so.cache").unlink()
    (root / "usr/bin/awk").symlink_to("mawk")
    (root / "boot/firmware").mkdir()
    run("cp", "-a", Image("trixie").root() / "home", root)
    for name, text in FILES.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)
    for unit in MASKED:
        run("ln", "-sf", "/dev/null", root / "etc/systemd/system" / unit)
    for generator in root.glob("usr/lib/systemd/system-generators/*"):
        if generator.name not in GENERATORS:
            generator.unlink()
    run("dpkg-deb", "--extract", package, root)
    archive = root / DEMO_ARCHIVE
    busybox = root / "usr/bin/busybox"
    write_archive(archive, demo.IMAGE, binary=busybox, applets=demo.APPLETS.split(), architecture="arm64")
    run("mke2fs", "-q", "-t", "ext4", "-E", "lazy_itable_init=0", "-d", root, disk, "4G")
    remove(root)
