"""Tests the preflight checks and their automatic fixes on simulated file systems of boards."""

import os
import socket
import subprocess
from dataclasses import replace
from unittest.mock import Mock

import pytest

from edgekube.host.board.checks import network
from edgekube.host.board.checks.cgroups import with_memory
from edgekube.host.board.linux import LinuxBoard
from edgekube.host.board.preflight import ALL
from edgekube.host.board.system_files import SystemFiles
from edgekube.install import fixes
from edgekube.install.firmware import wifi
from edgekube.install.local.preflight import run_checks
from edgekube.install.steps import ProvisionError
from tests.support.boards import file_trees
from tests.support.boards.linux import NOW, board

CMDLINE = "boot/firmware/cmdline.txt"
BOOT_ID = "proc/sys/kernel/random/boot_id"
ON_CARD = {"proc/mounts": "/dev/mmcblk0p2 / ext4 rw,noatime 0 0\n"}


def check(root, **inputs):
    found = run_checks(replace(board(root).check_inputs(), **inputs), ALL)
    # This failure depends on the disk of the machine that runs the test.
    return [failure for failure in found if failure.reason != "DiskAlmostFull"]


def fix(root, **inputs):
    fixes.undo_log(root).apply(fixes.plan_fixes(check(root, **inputs), root))


def test_memory_cgroup_check_stops_suggesting_a_reboot_if_the_previous_reboot_did_not_help(tmp_path):
    file_trees.write(
        file_trees.pi_without_memory(tmp_path), {"proc/cmdline": "cgroup_disable=memory rootwait"}
    )
    [failure] = check(tmp_path)
    assert (failure.reason, failure.values["file"]) == ("MemoryCgroupMissing", f"/{CMDLINE}")
    fix(tmp_path)
    assert (tmp_path / CMDLINE).read_text() == f"{failure.values['line']}\n"
    assert [each.command for each in check(tmp_path) + check(tmp_path)] == ["sudo reboot"] * 2
    for boot, cmdline, variant in (
        ("b2", "cgroup_disable=memory rootwait", "BootFileNotRead"),
        ("b3", "cgroup_enable=memory cgroup_disable=memory", "BootFileNotRead"),
        ("b4", "cgroup_disable=memory cgroup_enable=memory", "Unsupported"),
    ):
        file_trees.write(tmp_path, {BOOT_ID: boot, "proc/cmdline": cmdline})
        [failure] = check(tmp_path)
        assert (failure.reason, failure.variant) == ("MemoryCgroupMissing", variant)
        assert "reboot" not in " ".join(failure.fix)
    # Linux 6.12 does not list the memory controller in /proc/cgroups.
    file_trees.write(
        tmp_path, {"sys/fs/cgroup/cgroup.controllers": "cpu memory pids", "proc/cgroups": "cpu 0 1 1"}
    )
    assert check(tmp_path) == []


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("a cgroup_enable=memory cgroup_disable=memory", "a cgroup_enable=memory"),
        ("cgroup_disable=io,memory -- single", "cgroup_disable=io cgroup_enable=memory -- single"),
    ],
)
def test_kernel_command_line_fix_enables_memory_cgroup_and_keeps_other_arguments(before, after):
    assert with_memory(before.split()) == after.split()


def test_memory_cgroup_check_names_the_kernel_command_line_file_that_the_boot_loader_reads(tmp_path):
    files = {"config.txt": "os_prefix=current/\n", "current/kernel8.img": "", "current/cmdline.txt": "quiet"}
    file_trees.write(file_trees.pi_without_memory(tmp_path) / "boot/firmware", files)
    assert check(tmp_path)[0].values["file"] == "/boot/firmware/current/cmdline.txt"
    (tmp_path / "boot/firmware/config.txt").unlink()
    file_trees.write(tmp_path, dict.fromkeys(("proc/cmdline", "etc/default/grub"), "cgroup_disable=memory"))
    assert "/etc/default/grub" in check(tmp_path)[0].message


def test_undoing_a_fix_restores_boot_files_unless_they_were_edited_after_the_fix(tmp_path):
    files = {CMDLINE: "root=a  quiet\r\nignored", "boot/firmware/config.txt": "[cm4]\notg_mode=1"}
    file_trees.write(file_trees.pi_without_memory(tmp_path), files)
    fix(tmp_path, page_size=16384)
    assert [each.variant for each in check(tmp_path, page_size=16384)] == ["RebootPending"] * 2
    for step in fixes.plan_undo(tmp_path):
        step.apply()
    assert {name: (tmp_path / name).read_bytes().decode() for name in files} == files
    assert fixes.plan_undo(tmp_path) == []
    fix(tmp_path)
    file_trees.write(tmp_path, {CMDLINE: "root=b cgroup_enable=memory"})
    with pytest.raises(ProvisionError, match="edited after `edgekube status --fix`"):
        fixes.plan_undo(tmp_path)


def test_board_check_does_not_switch_to_4k_page_kernel_if_kernel8_img_is_missing(tmp_path):
    (file_trees.pi5(tmp_path) / "boot/firmware/kernel8.img").unlink()
    assert fixes.plan_fixes(check(tmp_path, page_size=16384), tmp_path) == []


@pytest.mark.parametrize(
    ("files", "inputs", "expected"),
    [
        ({"proc/uptime": "30.0 1"}, {"is_clock_synchronized": False}, ""),
        ({"proc/uptime": "900.0 1"}, {"is_clock_synchronized": False}, "ClockUnsynchronized"),
        (
            {"proc/uptime": "900.0 1", "run/edgekube-node/time-synchronized": ""},
            {"is_clock_synchronized": False},
            "",
        ),
        ({"proc/uptime": "junk"}, {"is_clock_synchronized": False}, "CheckFailed"),
        ({"proc/swaps": "Filename\n/var/swap file 1 0 -2"}, {}, "SwapOnFlash"),
        ({"proc/swaps": "Filename\n/dev/zram0 partition 1 0 -2"}, {}, ""),
        ({"proc/mounts": "/dev/mmcblk0p2 / ext4 ro 0 0"}, {}, "ReadonlyFilesystem"),
        ({"proc/mounts": "overlayroot / overlay rw 0 0"}, {}, "UnsuitableFileSystem"),
        (
            {"proc/mounts": "/dev/a / ext4 ro 0 0\n/dev/b /usr ext4 rw,errors=remount-ro 0 0"},
            {"data_dir": "/usr/x"},
            "",
        ),
        ({"proc/sys/vm/dirty_bytes": "0"}, {}, "WriteCacheTooLarge"),
        ({"proc/sys/vm/dirty_bytes": "16777216"}, {}, ""),
        ({"proc/sys/vm/dirty_bytes": "0", "proc/mounts": "/dev/nvme0n1p2 / ext4 rw 0 0"}, {}, ""),
        ({"sys/fs/ext4/mmcblk0p2/errors_count": "3"}, {}, "DiskErrors"),
        ({"sys/class/watchdog/watchdog0/state": "inactive"}, {}, "WatchdogInactive"),
        ({"proc/net/ip_tables_names": "nat\n"}, {}, "LegacyIptables"),
        ({"proc/net/ip_tables_names": "nat\n", "usr/sbin/iptables-legacy": ""}, {}, ""),
        ({"usr/local/bin/k3s-agent-uninstall.sh": ""}, {}, "OtherPlatform"),
        ({"usr/local/bin/k3s-agent-uninstall.sh": ""}, {"is_container": True}, ""),
        ({"proc/sys/net/ipv4/conf/cni0": ""}, {"is_container": True}, "OtherPlatform"),
        ({"proc/net/route": "eth0\t00000000\t0101A8C0"}, {}, "UpstreamDnsFailing"),
        ({"proc/net/route": "eth0\t0001A8C0\t00000000\t1"}, {}, ""),
        ({"sys/fs/cgroup/cgroup.controllers": "io"}, {"agent": False}, ""),
        ({}, {"certificates": {"a": (0, NOW + 1e7)}}, ""),
        ({}, {"certificates": {"a": (0, NOW + 9)}}, "CertificateExpiring"),
        ({}, {"certificates": {"a": (0, NOW - 9)}}, "CertificateExpiring"),
        ({}, {"certificates": {"a": (NOW + 9, NOW + 1e7)}}, "CertificateExpiring"),
    ],
)
def test_preflight_checks_report_the_expected_reason_for_each_host_problem(tmp_path, files, inputs, expected):
    file_trees.write(file_trees.pi4(tmp_path), ON_CARD | files)
    found = check(tmp_path, **inputs)
    assert [each.reason for each in found] == expected.split()
    # A failure would refuse an installation and roll back an upgrade.
    assert all(each.fails_gate == (expected == "ReadonlyFilesystem") for each in found)


def test_network_checks_detect_port_in_use_and_unreachable_broker():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        address = listener.getsockname()
        inputs = replace(LinuxBoard().check_inputs(), ports={"port": address[1]}, brokers=[address])
        assert [each.reason for each in (*network.ports(inputs), *network.broker(inputs))] == [
            "BrokerUnreachable"
        ]
        listener.listen()
        [taken] = (*network.ports(inputs), *network.broker(inputs))
        assert f"(pid {os.getpid()})" in taken.message


ON_WIFI = {"sys/class/net/wlan0/phy80211/name": "phy0", "sys/class/net/wlan0/operstate": "up"}
IMAGER_PROFILE = "[connection]\ntype=wifi\n[wifi]\nssid=home\n"


@pytest.mark.parametrize(
    "profile",
    [
        "etc/NetworkManager/system-connections/preconfigured.nmconnection",
        "run/NetworkManager/system-connections/netplan-wlan0-home.nmconnection",
    ],
)
def test_fix_makes_the_wifi_of_raspberry_pi_imager_reliable_without_changing_its_profile(tmp_path, profile):
    file_trees.pi4(tmp_path)
    file_trees.write(tmp_path, {**ON_WIFI, "run/NetworkManager/devices/3": "", profile: IMAGER_PROFILE})
    (tmp_path / "etc/NetworkManager/conf.d").mkdir(parents=True)
    assert [each.reason for each in check(tmp_path)] == ["WifiUnreliable"]
    fix(tmp_path)
    assert check(tmp_path) == []
    assert (tmp_path / profile).read_text() == IMAGER_PROFILE
    for step in fixes.plan_undo(tmp_path):
        step.apply()
    assert [each.reason for each in check(tmp_path)] == ["WifiUnreliable"]


@pytest.mark.parametrize(
    "files",
    [
        {"sys/class/net/wlan0/operstate": "down"},
        {"proc/device-tree/model": ""},
        {"etc/NetworkManager/system-connections/own": "[connection]\nauth-retries=0\n[wifi]\npowersave=2"},
    ],
)
def test_wifi_check_ignores_unused_wifi_laptops_and_the_owners_equivalent_settings(tmp_path, files):
    file_trees.pi4(tmp_path)
    file_trees.write(tmp_path, {**ON_WIFI, "run/NetworkManager/devices/3": "", **files})
    assert check(tmp_path) == []


@pytest.mark.parametrize(
    ("outcome", "reasons"),
    [
        (b"Power save: on\n", ["WifiUnreliable"]),
        (b"Power save: off\n", []),
        (subprocess.CalledProcessError(161, "iw"), []),
    ],
)
def test_fix_turns_off_power_saving_without_network_manager(tmp_path, monkeypatch, outcome, reasons):
    file_trees.write(file_trees.pi4(tmp_path), {**ON_WIFI, "usr/sbin/iw": ""})
    (tmp_path / "etc/udev/rules.d").mkdir(parents=True)
    monkeypatch.setattr(subprocess, "check_output", Mock(side_effect=[outcome] * 3))
    assert [each.reason for each in check(tmp_path)] == reasons
    fix(tmp_path)
    assert check(tmp_path) == []


def test_wifi_settings_are_activated_without_reconnecting(tmp_path):
    file_trees.write(tmp_path, {**ON_WIFI, "run/NetworkManager/devices/3": "", "usr/sbin/iw": ""})
    assert [step.summary for step in wifi.plan_activation(SystemFiles(tmp_path))] == [
        "nmcli general reload conf",
        "iw dev wlan0 set power_save off",
    ]
