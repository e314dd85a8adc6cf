"""Checks health sensors, device discovery and compressed swap against a real kernel.

It boots a virtual machine with a USB serial adapter and an NVMe drive that has a bad sector and a SMART
warning. Run it with `make system-test SUITE=platforms/hardware`.
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from edgekube.agent.kubelet.status.health_conditions import CHECKS, health_metrics
from edgekube.host.board.health import HealthSensors
from edgekube.host.board.peripherals import feature_labels, find_peripherals
from edgekube.host.board.system_files import SystemFiles
from tests.support.paths import REPO_ROOT

DEVICES = (
    "-drive if=none,id=d,format=raw,file=blkdebug:{0}/errors:{0}/disk -device "
    "nvme,drive=d,serial=test-drive,smart_critical_warning=1 "
    "-device qemu-xhci -chardev null,id=c -device usb-serial,chardev=c,always-plugged=on,serial=ZB1"
)
BAD_SECTOR = 100_000
ZRAM_UNIT = REPO_ROOT / "firmware_config/system/zram/etc/systemd/system/edgekube-zram.service"


def run_on_host():
    """Boot the virtual machine, run this script in it, and return the exit status."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "errors").write_text(
            f'[inject-error]\nevent = "read_aio"\nerrno = "5"\nsector = "{BAD_SECTOR}"\n'
        )
        shell(f"truncate -s 64M {folder}/disk; mkfs.ext4 -q {folder}/disk 32M")
        command = [REPO_ROOT / "tools/vm", f"{sys.executable} {__file__} inside"]
        return subprocess.run(
            command, env={**os.environ, "VM_DEVICES": DEVICES.format(folder)}, check=False
        ).returncode


def shell(line):
    subprocess.run(["sh", "-ec", line], check=True)


def condition_reasons(sensors):
    sample = sensors.read()
    found = [each[0] for check in CHECKS.values() if (each := check.find(sample))]
    print(found, health_metrics(sample))
    return found


def check_zram_while_udev_reads_the_device():
    """Run the unit's commands while its device is open, as it is whenever udev examines it."""
    lines = ZRAM_UNIT.read_text().replace("\\\n", "").replace("$$", "$").splitlines()
    commands = dict(line.split("=", 1) for line in lines if line.startswith("Exec"))
    link = Path("/run/edgekube-zram/device")
    link.parent.mkdir()
    shell(commands["ExecCondition"])
    with Path("/dev/zram0").open("rb"):
        shell(commands["ExecStart"])
    assert str(link.resolve()) in Path("/proc/swaps").read_text()
    with link.open("rb"):
        shell(commands["ExecStop"])
    assert "zram" not in Path("/proc/swaps").read_text()


def run_in_vm():
    files = SystemFiles(Path("/"))
    assert " vm=" in files.text("/proc/cmdline"), (
        "these checks damage a disk, so they only run in the virtual machine"
    )
    check_zram_while_udev_reads_the_device()
    shell("modprobe -a nvme crc32c_generic ext4 xhci_pci ftdi_sio i2c_dev i2c_piix4")
    while not (files.exists("/dev/nvme0n1") and files.exists("/dev/ttyUSB0")):
        time.sleep(0.2)
    shell("mount -o errors=remount-ro /dev/nvme0n1 /mnt")
    sensors = HealthSensors(files, Path("/mnt"))
    assert condition_reasons(sensors) == ["WearReported"]
    shell("echo test > /sys/fs/ext4/nvme0n1/trigger_fs_error")
    assert condition_reasons(sensors) == ["WearReported", "FilesystemIsReadOnly", "FilesystemErrors"]
    shell(f"! dd if=/dev/nvme0n1 of=/dev/null skip={BAD_SECTOR} count=1 iflag=direct status=none")
    assert condition_reasons(sensors)[-1] == "IOErrors"
    devices = find_peripherals(files)
    print(*devices, feature_labels(files, devices), sep="\n")
    assert [each.name for each in devices] == [
        "i2c",
        "input",
        "serial-0403-6001-zb1-if0",
        "serial-uart-ttys1",
    ]
    assert "edgekube.io/storage-nvme" in feature_labels(files, devices)


if __name__ == "__main__":
    sys.exit(run_in_vm() if sys.argv[1:] == ["inside"] else run_on_host())
