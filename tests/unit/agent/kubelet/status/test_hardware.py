"""Test how board health and devices in a fake file tree reach the node status and containers."""

import os
from pathlib import Path

import pytest

from edgekube.agent.kubelet.status.health_conditions import CHECKS, ConditionState, advance, health_metrics
from edgekube.host.board.disk_health import DiskWear, parse_smart
from edgekube.host.board.health import HealthSample, HealthSensors
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees
from tests.support.kubelet.hardware import THROTTLED_FILE, pi, start

__all__ = ["pi"]
CARD = "sys/devices/mmc0/mmcblk0"
COOLING = "sys/class/thermal/cooling_device0"
EXT4 = "sys/fs/ext4/mmcblk0p2"
IO_ERROR = "I/O error, dev mmcblk0, sector 8 op 0x1:(WRITE) flags 0x800\n"


@pytest.mark.parametrize(
    ("files", "reasons", "expected_metrics"),
    [
        ({}, "", {"underVoltageCount": 0}),
        ({THROTTLED_FILE: "50005"}, "SupplyVoltageLow ThrottledByVoltage", {}),
        ({THROTTLED_FILE: "50000"}, "", {"underVoltageSinceBoot": 1, "throttledSinceBoot": 1}),
        (
            {"dev/kmsg": "2,7,990000000,-;hwmon hwmon1: Undervoltage detected!\n" * 3},
            "SupplyVoltageLow",
            {"underVoltageCount": 3},
        ),
        ({"dev/kmsg": "2,7,5000000,-;Under-voltage detected! (0x00050005)\n"}, "", {"underVoltageCount": 1}),
        ({f"{COOLING}/type": "cpufreq-cpu0", f"{COOLING}/cur_state": "2"}, "ThrottledByHeat", {}),
        ({f"{COOLING}/type": "pwm-fan", f"{COOLING}/cur_state": "2"}, "", {}),
        ({"sys/class/thermal/thermal_zone0/temp": "81000"}, "TemperatureHigh", {}),
        (
            {f"{CARD}/device/type": "MMC", f"{CARD}/device/life_time": "0x02 0x0a"},
            "WearReported",
            {"flashWearPercent": 90},
        ),
        (
            {f"{CARD}/device/type": "MMC", f"{CARD}/device/pre_eol_info": "0x02"},
            "WearReported",
            {"flashWearPercent": 80},
        ),
        (
            {f"{CARD}/size": "2000", f"{EXT4}/lifetime_write_kbytes": "255000"},
            "WearEstimated",
            {"flashWearPercent": 85},
        ),
        (
            {"proc/self/mountinfo": "22 1 179:2 / / rw - ext4 /dev/root rw,emergency_ro"},
            "FilesystemIsReadOnly",
            {},
        ),
        (
            {
                "proc/self/mountinfo": "22 1 179:2 / / ro - ext4 /dev/root ro\n"
                "23 22 8:1 / /data rw - ext4 /dev/sda1 rw,errors=remount-ro"
            },
            "",
            {},
        ),
        ({"dev/kmsg": f"3,7,5000000,-;{IO_ERROR}"}, "IOErrors", {"diskErrors": 1}),
        (
            {
                "dev/kmsg": f"11,7,5,-;{IO_ERROR}6,8,5,-;pod[1]: {IO_ERROR}"
                f"3,9,5,-;{IO_ERROR.replace('mmcblk0', 'loop0')}"
            },
            "",
            {"diskErrors": 0},
        ),
        ({f"{EXT4}/errors_count": "2"}, "FilesystemErrors", {"diskErrors": 2}),
        (
            {"proc/net/wireless": "Inter-|\n face |\n wlan0: 0000   25.  -85.  -256  0 0"},
            "SignalWeak",
            {"wifiSignalDbm": -85},
        ),
        ({"proc/net/wireless": "Inter-|\n face |\n wlan0: 0000   0.  -256.  -256  0 0"}, "", {}),
    ],
)
def test_hardware_health_data_from_the_kernel_is_converted_to_node_conditions_and_metrics(
    pi, files, reasons, expected_metrics
):
    file_trees.write(pi, files)
    sample = HealthSensors(SystemFiles(pi), Path("/data")).read()
    assert [found[0] for check in CHECKS.values() if (found := check.find(sample))] == reasons.split()
    assert expected_metrics.items() <= health_metrics(sample).items()


def test_errors_of_a_loop_device_count_only_after_the_start(pi):
    file_trees.disk(pi, "7:3", "virtual/block/loop3", {"size": "8"})
    record = f"3,7,5000000,-;{IO_ERROR.replace('mmcblk0', 'loop3')}"
    file_trees.write(pi, {"proc/self/mountinfo": "22 1 7:3 / / rw - ext4 /dev/loop3 rw", "dev/kmsg": record})
    sensors = HealthSensors(SystemFiles(pi), Path("/data"))
    assert sensors.read().io_errors.total == 0
    with (pi / "dev/kmsg").open("a") as log:
        log.write(record)
    assert sensors.read().io_errors.total == 1


def test_nvme_smart_log_is_parsed_into_disk_wear():
    page = bytearray(512)
    page[0] = 0x04
    page[5] = 97
    page[48] = 2
    page[160] = 7
    assert parse_smart(bytes(page)) == DiskWear(97, False, 1_024_000, 7, True)


@pytest.mark.parametrize("is_idle", [False, True])
def test_disk_health_write_check_runs_rarely_and_not_at_startup_or_on_an_idle_disk(pi, is_idle):
    device = (pi / "data").stat().st_dev
    counters = f"sys/dev/block/{os.major(device)}:{os.minor(device)}/stat"
    sensors = HealthSensors(SystemFiles(pi), Path("/data"))
    probe = pi / "data/sync-probe"
    probed = []
    for uptime in (1000, 1200, 1400, 1900, 5100):
        sectors = 8 if is_idle else uptime
        file_trees.write(pi, {"proc/uptime": f"{uptime} 0", counters: f"0 0 0 0 0 0 {sectors}"})
        sensors.read()
        probed.append(probe.exists())
        probe.unlink(missing_ok=True)
    assert probed == [False, False, not is_idle, False, not is_idle]


def test_high_temperature_condition_does_not_flap_near_limit():
    state = ConditionState()
    timeline = ""
    for step, celsius in enumerate([81, 79] * 3 + [81] * 3 + [79, 81] * 20 + [70] * 22):
        state = advance(CHECKS["HighTemperature"], state, sample=HealthSample(15 * step, celsius))
        timeline += "T" if state.finding else "-"
    assert timeline == "-" * 8 + "T" * 61 + "--"


async def test_under_voltage_is_reported_in_a_node_condition_in_events_and_in_a_metric(harness, pi):
    def voltage():
        return [
            (each.status, each.message)
            for node in harness.reporter.nodes[-1:]
            for each in node.status.conditions
            if each.type == "UnderVoltage"
        ]

    harness.settings["stats_period"] = 0.05
    monitor = start(harness, pi)
    file_trees.write(pi, {THROTTLED_FILE: "1"})
    await monitor.check_health()
    await harness.until(lambda: voltage() and voltage()[0][0] == "True")
    file_trees.write(pi, {THROTTLED_FILE: "0", "proc/uptime": "2000 0"})
    await monitor.check_health()
    await harness.until(
        lambda: voltage() == [("False", "the problem is not present now, but it has occurred since boot")]
    )
    events = [
        (each.type, each.reason)
        for each in harness.reporter.events
        if "Voltage" in each.reason or "Wifi" in each.reason
    ]
    assert events == [("Warning", "SupplyVoltageLow"), ("Normal", "NoUnderVoltage")]
    await harness.until(
        lambda: (
            harness.reporter.summaries
            and harness.reporter.summaries[-1]["node"]["board"].get("underVoltageCount") == 1
        ),
        150,
    )


async def test_label_follows_a_real_time_clock_whose_module_loads_late(harness, pi):
    def label():
        return harness.reporter.nodes and harness.reporter.nodes[-1].metadata.labels.get("edgekube.io/rtc")

    monitor = start(harness, pi)
    await monitor.check_devices()
    await harness.until(lambda: label() == "false")
    file_trees.write(pi, {"sys/class/rtc/rtc0/name": "rtc-ds1307", "sys/kernel/uevent_seqnum": "9000"})
    await monitor.check_devices()
    await harness.until(lambda: label() == "true")
