"""Tests that a prepared SD card boots into a Ready node without internet access.

A stand-in for the Raspberry Pi firmware reads the card, and a systemd-nspawn machine acts as the board.
"""

import os
import re

import pytest

from tests.support.boards import cards, firmware
from tests.support.boards.laptop import Laptop
from tests.support.machines.bundles import bundle_of, current_package
from tests.support.machines.images import Image
from tests.support.machines.nspawn import Lan

pytestmark = pytest.mark.timeout(1800)

LOG = "/boot/firmware/edgekube-first-boot.log"


@pytest.fixture(scope="module")
def laptop():
    with Lan(f"card-{os.getpid()}") as lan, Laptop(lan) as laptop:
        yield laptop


@pytest.fixture(scope="module")
def bundle(laptop):
    return bundle_of(current_package(), laptop.lan.directory / "bundle")


@pytest.fixture
def prepared(laptop, bundle, tmp_path):
    """Yield a function that prepares a card and creates a machine that boots from it.

    The machine has no apt repository, so it can only install the packages on the card.
    """
    (tmp_path / "password").write_text("password")
    wifi = ["--wifi", "home", "--wifi-country", "DE", "--wifi-password-file", tmp_path / "password"]

    def make(system, image, *, host):
        boot = cards.flash(tmp_path / "bootfs", system)
        architecture = laptop.lan.run(["dpkg", "--print-architecture"]).strip()
        laptop.prepare(boot, f"pi-{host}", "--bundle", bundle, "--arch", architecture, *wifi)
        slot = {"/boot/firmware": boot}
        cmdline = firmware.load(boot).cmdline
        return boot, laptop.lan.create(
            f"m{host}", image, host=host, binds=slot, cmdline=cmdline, gateway=False, repository=False
        )

    yield make
    for machine in laptop.lan.machines:
        machine.destroy()


def assert_joined(laptop, machine, name):
    # The log is incomplete while the service still copies it.
    has_ended = f"test -s {LOG} && ! systemctl is-active --quiet edgekube-first-boot"
    log = machine.wait_until(f"{has_ended} && grep . {LOG}", seconds=900)
    assert log.endswith("done\n"), log
    laptop.await_ready(name, 300)
    assert machine.run("hostname; ls /boot/firmware/edgekube").split() == [name, "first-boot.sh", "undo.json"]
    machine.run("grep cgroup_enable=memory /proc/cmdline && grep ssh-ed25519 ~pi/.ssh/authorized_keys")
    assert "nothing to change" in machine.run("edgekube node prepare")


def test_node_with_pi_os_13_joins_through_cloud_init_despite_power_cut_during_install(laptop, prepared):
    _, machine = prepared("pi-os-13-imager", Image("trixie", installed=("cloud-init",)), host=13)
    machine.path("/etc/cloud/cloud.cfg.d/99-board.cfg").write_text(cards.CLOUD_INIT_SETTINGS)
    machine.sync_installed_packages()
    machine.start()
    machine.wait_until(f"test -e {LOG} || test -e /usr/bin/crun -a -e /root/hunter2", seconds=600)
    machine.power_off()
    machine.start()
    assert_joined(laptop, machine, "pi-13")
    machine.run("cloud-init schema -c /boot/firmware/user-data")
    machine.run("cd /boot/firmware; ! grep -i passw user-data network-config")


def test_node_with_pi_os_12_joins_through_raspberry_pi_imager_first_run_script(laptop, prepared):
    boot, machine = prepared("pi-os-12-imager", Image("bookworm"), host=12)
    machine.start()
    # Do two steps of a real boot by hand. The initramfs of Raspberry Pi OS 12 corrects the paths that the
    # Imager wrote, and systemd runs the systemd.run= script, which it ignores in a container.
    machine.run("cd /boot/firmware; sed -i 's|/boot/|/boot/firmware/|g' cmdline.txt firstrun.sh")
    machine.run(re.search(r"systemd\.run=(\S+)", firmware.load(boot).cmdline)[1])
    machine.cmdline.write_text(firmware.load(boot).cmdline)
    machine.reboot()
    assert_joined(laptop, machine, "pi-12")
    log = machine.run(f"cat {LOG}")
    assert log.rindex("60-edgekube.conf") < log.index("restart edgekube-agent"), log
    assert machine.run("stat -c %a /etc/wpa_supplicant/edgekube.conf") == "600\n"
