"""Test data for the boot partitions of freshly flashed SD cards.

Each partition has the file names of the real image, and those settings that affect edgekube.
"""

import re
from pathlib import Path

from tests.support.boards.firmware import MODELS


def binaries(*names):
    return {name: f"\0{name}" for name in names}


TREES = [tree for _, _, tree in MODELS.values()]
COMMON = binaries("start.elf", "start4.elf", "overlays/README", "overlays/i2c-rtc.dtbo")
PI_CMDLINE = (
    "console=serial0,115200 console=tty1 root=PARTUUID=067e19d7-02 rootfstype=ext4 fsck.repair=yes rootwait"
)
PI_OS_11 = (
    COMMON
    | binaries("kernel8.img", *TREES[:3])
    | {
        "issue.txt": "Raspberry Pi reference 2023-05-03\n",
        "config.txt": "arm_64bit=1\n[pi4]\narm_boost=1\n[all]\n",
        "cmdline.txt": f"{PI_CMDLINE} quiet init=/usr/lib/raspberrypi-sys-mods/firstboot\n",
    }
)
PI_OS_12 = (
    PI_OS_11
    | binaries("kernel_2712.img", "initramfs8", "initramfs_2712", *TREES)
    | {
        "issue.txt": "Raspberry Pi reference 2025-05-13\n",
        "config.txt": (
            "#dtparam=spi=on\nauto_initramfs=1\ndtoverlay=vc4-kms-v3d\narm_64bit=1\n\n[cm4]\notg_mode=1\n\n"
            "[all]\n"
        ),
    }
)
CLOUD_INIT = {
    "meta-data": "dsmode: local\ninstance_id: image\n",
    "user-data": "#cloud-config\n\n#hostname: raspberrypi\n",
    "network-config": "#network:\n#  version: 2\n",
}
# The cloud-init configuration of Raspberry Pi OS 13, except that the machine's network is already set up.
CLOUD_INIT_SETTINGS = """\
datasource_list: [NoCloud, None]
datasource: {NoCloud: {seedfrom: "file:///boot/firmware/"}}
network: {config: disabled}
ssh_genkeytypes: [ed25519]
"""
PI_OS_13 = PI_OS_12 | CLOUD_INIT | {"cmdline.txt": f"{PI_CMDLINE} resize\n"}
UBUNTU_CONFIG = "[all]\nkernel=vmlinuz\ncmdline=cmdline.txt\ninitramfs initrd.img followkernel\n"
UBUNTU_OS = binaries("vmlinuz", "initrd.img", *TREES) | {
    "cmdline.txt": "console=serial0,115200 multipath=off console=tty1 root=LABEL=writable rootwait fixrtc\n"
}
UBUNTU = (
    COMMON
    | CLOUD_INIT
    | {
        "config.txt": UBUNTU_CONFIG,
        "network-config": "version: 2\nethernets:\n  eth0: {dhcp4: true, optional: true}\n",
    }
)
CARDS = {
    "pi-os-11": PI_OS_11,
    "pi-os-12": PI_OS_12,
    "pi-os-12-imager": PI_OS_12
    | {
        "cmdline.txt": (
            f"{PI_CMDLINE} systemd.run=/boot/firstrun.sh systemd.run_success_action=reboot "
            "systemd.unit=kernel-command-line.target"
        ),
        "firstrun.sh": (
            "#!/bin/bash\nset +e\necho imager >/etc/hostname # hunter2\nrm -f /boot/firstrun.sh\n"
            "sed -i 's| systemd.run.*||g' /boot/cmdline.txt\nexit 0\n"
        ),
    },
    "pi-os-13": PI_OS_13,
    "pi-os-13-imager": PI_OS_13
    | {
        "cmdline.txt": f"{PI_CMDLINE} resize ds=nocloud;i=rpi-imager-1",
        "user-data": (
            "#cloud-config\nhostname: imager\nusers:\n- {name: pi, plain_text_passwd: hunter2}\nruncmd:\n"
            "- [touch, /root/hunter2]\n"
        ),
    },
    "ubuntu-22.04": UBUNTU | {name: text for name, text in UBUNTU_OS.items() if "2712" not in name},
    "ubuntu-24.04": UBUNTU | UBUNTU_OS,
    "ubuntu-26.04": UBUNTU
    | {f"current/{name}": text for name, text in UBUNTU_OS.items()}
    | {
        "config.txt": f"[all]\nos_prefix=current/\n[tryboot]\nos_prefix=new/\n{UBUNTU_CONFIG}",
        "autoboot.txt": "[all]\ntryboot_a_b=1\n",
        "cmdline.txt": "left by a playbook\n",
    },
    "debian": binaries("start.elf", "vmlinuz-6.1.0-37-arm64", "initrd.img-6.1.0-37-arm64", *TREES)
    | {
        "config.txt": (
            "# Generated from /etc/default/raspi-firmware\nupstream_kernel=1\n"
            "kernel=vmlinuz-6.1.0-37-arm64\ninitramfs initrd.img-6.1.0-37-arm64\n"
        ),
        "cmdline.txt": "console=tty0 root=LABEL=RASPIROOT rw fsck.repair=yes net.ifnames=0  rootwait \n",
    },
    "pc": binaries("vmlinuz-6.1.0-37-amd64", "grub/grub.cfg"),
    "armbian": binaries("armbianEnv.txt", "boot.scr", "Image"),
}


def write_files(folder: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode("latin-1"))
    return folder


def flash(folder: Path, system: str) -> Path:
    """Write the boot partition of an operating system in `CARDS` to the folder."""
    return write_files(folder, CARDS[system])


def contents(folder: Path) -> dict[str, bytes | None]:
    """Return the content of every file below the folder by relative path, with None for directories."""
    return {
        str(each.relative_to(folder)): each.read_bytes() if each.is_file() else None
        for each in folder.rglob("*")
    }


def functions_of(boot):
    """Return the shell functions of a prepared card's first-boot script."""
    script = (boot / "edgekube/first-boot.sh").read_text()
    return "\n".join(re.findall(r"(?ms)^\w+\(\) \{$.*?^}$", script))
