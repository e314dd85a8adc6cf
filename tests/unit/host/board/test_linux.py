"""Tests LinuxBoard's facts, statistics and preflight checks, mostly on simulated /proc and /sys trees."""

import re
from pathlib import Path

import psutil
import pytest

from edgekube.host.board import preflight
from edgekube.host.board.facts import count_cpus, label_value
from edgekube.host.board.health import HealthSensors
from edgekube.host.board.linux import LinuxBoard, ProcessTraits
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees
from tests.support.boards.linux import NOW, board


def test_hardware_details_and_temperature_are_read_from_a_raspberry_pi_4(tmp_path):
    facts = board(file_trees.pi4(tmp_path)).facts()
    assert (facts.hostname, facts.architecture, facts.cpus, facts.memory) == (
        "pi4",
        "arm64",
        4,
        3885312 * 1024,
    )
    assert facts.model == "Raspberry Pi 4 Model B Rev 1.5"
    assert (facts.system_uuid, facts.boot_id) == ("10000000deadbeef", "b1")
    assert facts.os_image == "Debian GNU/Linux 12 (bookworm)"
    assert facts.kernel_version == "6.12.25+rpt-rpi-v8"
    assert facts.labels == {
        "edgekube.io/model": "raspberry-pi-4-model-b-rev-1.5",
        "edgekube.io/storage": "sd",
    }
    assert board(tmp_path).stats().temperature == 48.312
    health = HealthSensors(SystemFiles(tmp_path), Path("/")).read()
    assert (health.is_throttled, health.under_voltage.total) == (True, 1)


def test_hardware_labels_and_temperature_are_read_from_a_raspberry_pi_5(tmp_path):
    facts = board(file_trees.pi5(tmp_path)).facts()
    assert facts.labels == {
        "edgekube.io/model": "raspberry-pi-5-model-b-rev-1.0",
        "edgekube.io/storage": "nvme",
    }
    assert board(tmp_path).stats().temperature == 61.0
    health = HealthSensors(SystemFiles(tmp_path), Path("/")).read()
    assert (health.is_throttled, health.under_voltage.total) == (False, 1)


def test_board_stats_report_cpu_memory_and_network(tmp_path):
    usage = board(file_trees.pi4(tmp_path)).stats()
    assert usage.cpu_ns == (100 + 20 + 30 + 6 + 7 + 8) * 10_000_000
    assert usage.memory_used == 3_000_000 * 1024
    assert usage.memory_working_set == 1_000_000 * 1024
    assert (usage.received_bytes, usage.sent_bytes) == (1000, 500)


def test_node_stats_report_the_process_count_and_the_lowest_kernel_limit_on_processes(tmp_path):
    root = file_trees.pi4(tmp_path)
    assert (board(root).stats().processes, board(root).stats().processes_limit) == (100, 0)
    (root / "proc/sys/kernel").mkdir(parents=True, exist_ok=True)
    (root / "proc/sys/kernel/pid_max").write_text("32768\n")
    (root / "proc/sys/kernel/threads-max").write_text("30000\n")
    assert board(root).stats().processes_limit == 30000


def test_image_disk_capacity_is_zero_without_a_separate_image_file_system(tmp_path):
    root = file_trees.pi4(tmp_path)
    (tmp_path / "images").mkdir(exist_ok=True)
    assert board(root, images=tmp_path / "images").stats().image_disk_capacity == 0
    assert board(root, images=tmp_path / "missing").stats().image_disk_capacity == 0
    other = board(root, images=Path("/proc")).stats()
    assert (other.image_disk_capacity, other.disk_capacity > 0) == (0, True)


def test_traffic_stats_exclude_pod_interfaces_when_no_physical_interface_exists(tmp_path):
    usage = board(file_trees.pi5(tmp_path)).stats()
    assert (usage.received_bytes, usage.sent_bytes) == (1000, 500)


@pytest.mark.parametrize(
    ("folder", "files", "label"),
    [
        ("usb/sda/sda2", {"partition": "2", "../queue/rotational": "0"}, "ssd"),
        ("usb/sda/sda2", {"partition": "2", "../queue/rotational": "1"}, "hdd"),
        ("usb/sda", {"queue/rotational": "1"}, "hdd"),
        ("mmc0/mmcblk0", {"device/type": "MMC"}, "emmc"),
        ("virtio/vda", {"queue/rotational": "1"}, None),
    ],
)
def test_storage_label_matches_the_type_of_the_root_disk(tmp_path, folder, files, label):
    (tmp_path / "sys/devices" / folder).mkdir(parents=True)
    file_trees.disk(tmp_path, "8:2", folder, files)
    assert board(tmp_path).facts().labels.get("edgekube.io/storage") == label


@pytest.mark.parametrize(("online", "count"), [("0-3", 4), ("0", 1), ("0-1,3", 3), ("", 1)])
def test_count_cpus_parses_the_list_of_online_cpus(online, count):
    assert count_cpus(online) == count


def test_text_is_converted_to_a_valid_kubernetes_label_value():
    assert label_value("ASUS  Tinker (Board) S+") == "asus-tinker-board-s"
    assert re.fullmatch(r"[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?", label_value("x" * 62 + " y"))


# --- Preflight ----------------------------------------------------------------------------------


def check(machine):
    return preflight.run(machine.check_inputs(), preflight.BEFORE_UP)


@pytest.mark.parametrize("make", [file_trees.pi4, file_trees.pi5])
def test_correctly_configured_pi_passes_preflight_checks(tmp_path, make):
    assert check(board(make(tmp_path))) == []


def test_preflight_recognizes_cgroup_v1_controllers(tmp_path):
    file_trees.pi4(tmp_path)
    (tmp_path / "sys/fs/cgroup/cgroup.controllers").unlink()
    file_trees.write(tmp_path, {f"sys/fs/cgroup/{name}/cgroup.procs": "" for name in ("memory", "cpu")})
    [failure] = check(board(tmp_path))
    assert "pids" in failure.message
    assert failure.severity == "Warning"


def test_preflight_lists_missing_programs_with_one_install_command(tmp_path):
    file_trees.pi4(tmp_path)
    for name in ("usr/bin/podman", "usr/bin/crun", "usr/sbin/mosquitto", "usr/sbin/nft"):
        (tmp_path / name).unlink()
    [fatal] = check(board(tmp_path))
    assert fatal.message == "Not installed: podman, crun or runc, mosquitto."
    assert fatal.command == (
        "sudo apt-get install -y podman crun mosquitto && sudo systemctl disable --now "
        "podman.socket podman podman-restart podman-auto-update.timer podman-auto-update mosquitto"
    )
    assert fatal.severity == "Critical"
    assert "mosquitto" not in check(board(tmp_path, server=False))[0].message


def test_preflight_accepts_runc_instead_of_crun(tmp_path):
    file_trees.pi4(tmp_path)
    (tmp_path / "usr/bin/crun").rename(tmp_path / "usr/bin/runc")
    assert check(board(tmp_path)) == []


def test_preflight_advises_reboot_when_upgrade_removed_the_kernel_modules(tmp_path):
    file_trees.pi4(tmp_path)
    file_trees.write(tmp_path, {"proc/sys/kernel/osrelease": "6.12.20+rpt-rpi-v8\n"})
    found = check(board(tmp_path))
    assert {failure.command for failure in found} == {"sudo reboot"}
    assert any("nf_tables" in failure.message for failure in found if failure.severity == "Critical")


def test_preflight_accepts_kernel_features_that_are_built_in(tmp_path):
    file_trees.pi4(tmp_path)
    (tmp_path / "lib/modules/6.12.25+rpt-rpi-v8/modules.dep").unlink()
    (tmp_path / "lib/modules/6.12.25+rpt-rpi-v8").rmdir()
    (tmp_path / "lib/modules").rmdir()
    assert check(board(tmp_path)) == []
    options = [
        "CONFIG_OVERLAY_FS=y",
        "CONFIG_NF_TABLES=y",
        "CONFIG_NFT_MASQ=y",
        "CONFIG_BRIDGE=y",
        "CONFIG_VXLAN=y",
    ]
    file_trees.config_gz(tmp_path, *options)
    [failure] = check(board(tmp_path))
    assert "veth" in failure.message
    assert "CONFIG_VETH" in failure.message
    file_trees.config_gz(tmp_path, *options, "CONFIG_VETH=y")
    assert check(board(tmp_path)) == []


def test_preflight_reports_a_clock_that_is_in_the_past(tmp_path):
    file_trees.pi4(tmp_path)
    [failure] = check(board(tmp_path, now=lambda: 1_600_000_000.0))
    assert (failure.reason, failure.severity) == ("ClockUnsynchronized", "Warning")
    assert "2020-09-13" in failure.message
    [failure] = check(board(tmp_path, not_before=NOW + 60))
    assert "certificates" in failure.message
    assert check(board(tmp_path, not_before=NOW - 60)) == []


def test_preflight_reports_16_kib_pages(tmp_path):
    process = ProcessTraits(machine="aarch64", pointer_bits=64, page_size=16384)
    [pages] = check(board(file_trees.pi5(tmp_path), process))
    assert pages.severity == "Warning"
    assert "16 KiB" in pages.message
    assert "kernel8.img" in pages.values["line"]


def test_real_machine_facts_and_stats_agree_with_psutil():
    real = LinuxBoard()
    facts = real.facts()
    usage = real.stats()
    assert facts.cpus == psutil.cpu_count()
    assert facts.memory == psutil.virtual_memory().total
    assert usage.disk_capacity == psutil.disk_usage("/").total
    # Values that change while the test runs are compared with loose bounds.
    assert abs(usage.memory_available - psutil.virtual_memory().available) < facts.memory // 4
    busy = psutil.cpu_times()
    spent = busy.user + busy.nice + busy.system + busy.irq + busy.softirq + busy.steal
    assert 0 < usage.cpu_ns / 1e9 <= spent + 1


@pytest.mark.parametrize(
    ("version", "is_tested"), [("4.3.1", True), ("5.4.2", True), ("4.9.3", False), ("5.40.0", False)]
)
def test_preflight_warns_about_an_untested_podman(monkeypatch, version, is_tested):
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr("subprocess.check_output", lambda *_, **__: f"podman version {version}\n")
    failures = check(LinuxBoard(server=False))
    found = [(each.message, each.severity) for each in failures if each.reason == "PodmanUntested"]
    assert found == ([] if is_tested else [(f"edgekube is not tested with podman {version}.", "Warning")])
