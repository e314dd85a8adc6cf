"""Tests the support bundle of a broken machine that has a secret in each of its files."""

from pathlib import Path

import pytest

from edgekube.cli.status.support.bundle import SupportBundle
from edgekube.cli.status.support.machine import add_machine
from edgekube.cli.status.support.text_filter import read_vocabulary
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees

CANARY = "zq8Canary"
PRIVATE_FILES = (
    "etc/edgekube/token",
    "etc/edgekube/registries.yaml",
    "etc/NetworkManager/system-connections/home.nmconnection",
    "etc/wpa_supplicant/wpa_supplicant.conf",
    "boot/firmware/network-config",
    "proc/device-tree/serial-number",
    "var/lib/edgekube/agent/tls/node.key",
    "var/lib/edgekube/server/mosquitto/passwords",
    "var/lib/edgekube/server/logs/audit.log",
    "var/log/pods/default_shop_1/main/0.log",
)


@pytest.fixture(scope="module")
def vocabulary():
    return read_vocabulary()


def run(command):
    if command.startswith("journalctl"):
        return f"pi4 cannot join with edge1::{CANARY}"
    if command == "ip -brief address":
        return "eth0 UP 192.168.1.21/24 2606:4700::1111/64"
    raise OSError(f"cannot run this with {CANARY}")


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (
            f"role: both\nmax-pods: 20\ntoken: {CANARY}\ncloud: libcloud://a:{CANARY}@ec2?b={CANARY}",
            "max-pods = 20",
        ),
        (f"role: [{CANARY}", "Settings =====\nNot collected. ProvisionError"),
    ],
)
def test_bundle_describes_the_machine_without_its_secrets(tmp_path, vocabulary, settings, expected):
    files = {
        "etc/edgekube/config.yaml": settings,
        "etc/default/edgekube": f"HTTPS_PROXY=http://user:{CANARY}@proxy\n",
        "etc/resolv.conf": f"# {CANARY}\nnameserver 192.168.1.1\n",
        "proc/cmdline": f"rootwait ds=nocloud;s=https://{CANARY}/ wifi={CANARY}",
        "proc/cpuinfo": f"Revision: c03115\nSerial: {CANARY}\n",
        "var/lib/edgekube/logs/agent.log": f"{'x' * 200_000}\nthe registry refused {CANARY}\n",
        "var/lib/edgekube/server/mosquitto/mosquitto.log": f"Client {CANARY} disconnected\n",
    }
    file_trees.write(file_trees.pi4(tmp_path), files | dict.fromkeys(PRIVATE_FILES, CANARY))
    bundle = SupportBundle()
    add_machine(bundle, SystemFiles(tmp_path), data_dir=Path("/var/lib/edgekube"), run=run)
    text = bundle.as_text(vocabulary)
    assert CANARY not in text
    for part in (
        expected,
        "Raspberry Pi 4 Model B",
        "c03115",
        "HTTPS_PROXY",
        "nameserver 192.168.1.1",
        "eth0 UP 192.168.1.21/24 ***/64",
        "pi4 cannot join with",
        "=====\nthe registry refused ***",
        "Client *** disconnected",
        "Not collected. OSError: cannot run this",
    ):
        assert part in text
