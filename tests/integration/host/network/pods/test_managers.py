"""Tests the files for network managers with the real systemd-networkd."""

import socket
import subprocess
from configparser import ConfigParser
from fnmatch import fnmatch
from pathlib import Path

import pytest

from edgekube.host.network.pods import managers
from tests.support.waiting import eventually

pytestmark = pytest.mark.root

NETWORKD = Path("/lib/systemd/systemd-networkd")
OWN_INTERFACES = ("ek0", "ekvx", "ekwg", "ekwg-trap", "ek0af40105")
ARMBIAN_RULE = "[Match]\nName=e*\n\n[Network]\nDHCP=yes\n"


@pytest.mark.skipif(not NETWORKD.exists(), reason="systemd-networkd is not installed")
def test_systemd_networkd_with_a_rule_for_all_ethernet_names_leaves_own_interfaces_alone(namespace, tmp_path):
    folder = tmp_path / "run/systemd"
    folder.mkdir(parents=True)
    folder.chmod(0o755)
    assert managers.write_files(tmp_path) == ["systemd-networkd.service"]
    rule = folder / "network/10-netplan-all-eth-interfaces.network"
    rule.write_text(ARMBIAN_RULE)
    rule.chmod(0o644)
    names = ("end0", *OWN_INTERFACES)
    commands = "".join(f"link add {name} type bridge\n" for name in names)
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True, timeout=20)

    def states() -> dict[str, str]:
        files = {name: folder / f"netif/links/{index}" for index, name in socket.if_nameindex()}
        return {
            name: line.removeprefix("ADMIN_STATE=")
            for name, file in files.items()
            if name in names and file.exists()
            for line in file.read_text().splitlines()
            if line.startswith("ADMIN_STATE=") and not line.endswith(("pending", "initialized"))
        }

    # With a read-only /sys, systemd-networkd does not wait for udev.
    script = (
        f"mount -t sysfs -o ro sysfs /sys && mount --bind {tmp_path}/run /run && "
        f"mount -t tmpfs tmpfs /etc/systemd && exec {NETWORKD}"
    )
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script], umask=0o022) as daemon:
        try:
            eventually(lambda: len(states()) == len(names), "systemd-networkd has handled all interfaces")
            assert {name for name, state in states().items() if state == "unmanaged"} == set(OWN_INTERFACES)
        finally:
            daemon.kill()


def test_files_are_written_only_for_installed_managers_and_only_if_they_are_missing(tmp_path):
    assert managers.write_files(tmp_path) == []
    (tmp_path / "etc/NetworkManager").mkdir(parents=True)
    assert managers.write_files(tmp_path) == ["NetworkManager.service"]
    assert managers.write_files(tmp_path) == []
    (tmp_path / "run/NetworkManager/conf.d/00-edgekube.conf").unlink()
    assert managers.write_files(tmp_path) == ["NetworkManager.service"]


def test_network_manager_gets_the_setting_that_releases_interfaces_at_a_reload(tmp_path):
    # The network suite shows the effect with the real NetworkManager.
    (tmp_path / "etc/NetworkManager").mkdir(parents=True)
    managers.write_files(tmp_path)
    config = ConfigParser()
    config.read(tmp_path / "run/NetworkManager/conf.d/00-edgekube.conf")
    # With `+=`, the distribution's list stays in effect.
    assert list(config["keyfile"]) == ["unmanaged-devices+"]
    for devices in (config["keyfile"]["unmanaged-devices+"], config["device-edgekube"]["match-device"]):
        patterns = [each.removeprefix("interface-name:") for each in devices.split(",")]
        names = {name for name in ("end0", *OWN_INTERFACES) for each in patterns if fnmatch(name, each)}
        assert names == set(OWN_INTERFACES)
