"""Test how board health and devices in a fake file tree reach the node status and containers."""

import os
from pathlib import Path

import pytest

from edgekube.agent.kubelet.devices.board_devices import BoardDevices
from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.status.hardware import HardwareMonitor
from edgekube.agent.kubelet.status.health_conditions import CHECKS, ConditionState, advance, health_metrics
from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import meta_v1
from edgekube.host.board.disk_health import DiskWear, parse_smart
from edgekube.host.board.health import HealthSample, HealthSensors
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees

THROTTLED_FILE = "sys/devices/platform/soc/soc:firmware/get_throttled"
CARD = "sys/devices/mmc0/mmcblk0"
COOLING = "sys/class/thermal/cooling_device0"
EXT4 = "sys/fs/ext4/mmcblk0p2"
IO_ERROR = "I/O error, dev mmcblk0, sector 8 op 0x1:(WRITE) flags 0x800\n"


@pytest.fixture
def pi(tmp_path):
    file_trees.write(
        file_trees.pi4(tmp_path / "pi"), {THROTTLED_FILE: "0", "proc/uptime": "1000.5 3", "data/x": ""}
    )
    return tmp_path / "pi"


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


def test_nvme_smart_log_is_parsed_into_disk_wear():
    page = bytearray(512)
    page[0] = 0x04
    page[5] = 97
    page[48] = 2
    page[160] = 7
    assert parse_smart(bytes(page)) == DiskWear(97, False, 1_024_000, 7, True)


def test_disk_health_write_check_does_not_run_at_startup_and_runs_rarely_afterward(pi):
    sensors = HealthSensors(SystemFiles(pi), Path("/data"))
    probe = pi / "data/sync-probe"
    probed = []
    for uptime in (1000, 1200, 1400, 1900, 5100):
        file_trees.write(pi, {"proc/uptime": f"{uptime} 0"})
        sensors.read()
        probed.append(probe.exists())
        probe.unlink(missing_ok=True)
    assert probed == [False, False, True, False, True]


def test_high_temperature_condition_does_not_flap_near_limit():
    state = ConditionState()
    timeline = ""
    for step, celsius in enumerate([81, 79] * 3 + [81] * 3 + [79, 81] * 20 + [70] * 22):
        state = advance(CHECKS["HighTemperature"], state, sample=HealthSample(15 * step, celsius))
        timeline += "T" if state.finding else "-"
    assert timeline == "-" * 8 + "T" * 61 + "--"


def start(harness, pi):
    board_devices = BoardDevices(SystemFiles(pi))
    harness.hooks = KubeletHooks(prepare_claimed=board_devices.prepare)
    harness.start()
    return HardwareMonitor(
        SystemFiles(pi),
        Path("/data"),
        board_devices=board_devices,
        devices=harness.kubelet.devices,
        report=harness.kubelet.set_hardware,
    )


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


def spec_of(harness, name):
    found = [each.spec for each in harness.machine.containers.values()]
    return next((each for each in found if each.labels["edgekube.io/container-name"] == name), None)


def status_contains(harness, uid, text):
    return any(text in str(each.container_statuses) for each in harness.reporter.statuses.get(uid, ()))


@pytest.mark.root
async def test_pods_that_request_devices_by_limit_or_claim_get_exclusive_devices_or_wait_for_them(
    harness, pi, pod_factory
):
    def pod(name, resources, **spec):
        return pod_factory(
            {"containers": [{"name": name, "resources": resources}], **spec}, name=name, uid=name
        )

    def claim(name, serial):
        meta = meta_v1.ObjectMeta(name=name, namespace="default")
        devices = (("r", f"camera-046d-0825-{serial}"),)
        harness.cache.resource_claims.set(
            ClaimedDevices(metadata=meta, devices=devices, node="pi", reserved_for=(name,))
        )

    def claiming(name, claimed):
        return pod(
            name,
            {"claims": [{"name": "door"}]},
            resourceClaims=[{"name": "door", "resourceClaimName": claimed}],
        )

    def given(name):
        return {each.target: Path(each.source).name for each in spec_of(harness, name).devices}

    file_trees.plug(pi, "1-1", "video2", serial="a")
    file_trees.plug(pi, "1-2", "video4", serial="b")
    os.chown(pi / "dev/video4", 0, 44)
    monitor = start(harness, pi)
    claim("owner", "a")
    harness.put(pod("any", {"limits": {"edgekube.io/camera": "1"}}))
    await harness.until(lambda: spec_of(harness, "any"))
    assert harness.reporter.nodes[0].metadata.labels["edgekube.io/camera"] == "true"
    assert given("any") == {"/dev/video4": "video4", "/dev/edgekube/camera0": "video4"}
    assert spec_of(harness, "any").security.groups == (44,)
    file_trees.unplug(pi, "video2")
    await monitor.check_devices()
    claim("late", "b")
    for each in (
        claiming("owner", "owner"),
        claiming("thief", "owner"),
        claiming("late", "late"),
        pod("pins", {"limits": {"edgekube.io/gpio": "1"}}),
    ):
        harness.put(each)
    await harness.until(lambda: status_contains(harness, "owner", "camera-046d-0825-a is not connected"))
    await harness.until(lambda: any("not reserved" in event.message for event in harness.reporter.events))
    await harness.until(
        lambda: (
            status_contains(harness, "late", "in use")
            and status_contains(harness, "pins", "unavailable for edgekube.io/gpio")
        )
    )
    file_trees.write(pi, {"dev/gpiochip0": ""})
    file_trees.plug(pi, "1-3", "video6", serial="a")
    await monitor.check_devices()
    await harness.until(lambda: spec_of(harness, "owner") and spec_of(harness, "pins"))
    assert given("owner") == {"/dev/video6": "video6", "/dev/edgekube/door": "video6"}
    assert spec_of(harness, "owner").security.groups == ()
    assert not spec_of(harness, "thief")
