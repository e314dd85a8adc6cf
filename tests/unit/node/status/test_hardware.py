"""A board's health and devices, from a tree of files to the node's status and its containers."""

import os
from pathlib import Path

import pytest

from edgekube.api.edge.resource_claims import ClaimedDevices
from edgekube.api.types import meta_v1
from edgekube.board.disk_health import DiskWear, parse_smart
from edgekube.board.health import HealthSample, HealthSensors
from edgekube.board.system_files import SystemFiles
from edgekube.node.devices.board_devices import BoardDevices
from edgekube.node.kubelet import KubeletHooks
from edgekube.node.status.hardware import HardwareMonitor
from edgekube.node.status.health_conditions import CHECKS, ConditionState, advance, figures
from tests.support.boards import file_trees

WORD = "sys/devices/platform/soc/soc:firmware/get_throttled"
CARD = "sys/devices/mmc0/mmcblk0"
COOLING = "sys/class/thermal/cooling_device0"
EXT4 = "sys/fs/ext4/mmcblk0p2"
IO_ERROR = "I/O error, dev mmcblk0, sector 8 op 0x1:(WRITE) flags 0x800\n"


@pytest.fixture
def pi(tmp_path):
    file_trees.write(file_trees.pi4(tmp_path / "pi"), {WORD: "0", "proc/uptime": "1000.5 3", "data/x": ""})
    return tmp_path / "pi"


@pytest.mark.parametrize(
    ("files", "reasons", "shown"),
    [
        ({}, "", {"underVoltageCount": 0}),
        ({WORD: "50005"}, "SupplyVoltageLow ThrottledByVoltage", {}),
        ({WORD: "50000"}, "", {"underVoltageSinceBoot": 1, "throttledSinceBoot": 1}),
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
                "proc/self/mountinfo": "22 1 179:2 / / ro - ext4 /dev/root ro\n23 22 8:1 / /data rw - ext4 /dev/sda1 rw,errors=remount-ro"
            },
            "",
            {},
        ),
        ({"dev/kmsg": f"3,7,5000000,-;{IO_ERROR}"}, "IOErrors", {"diskErrors": 1}),
        (
            {
                "dev/kmsg": f"11,7,5,-;{IO_ERROR}6,8,5,-;pod[1]: {IO_ERROR}3,9,5,-;{IO_ERROR.replace('mmcblk0', 'loop0')}"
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
def test_what_the_kernel_tells(pi, files, reasons, shown):
    file_trees.write(pi, files)
    sample = HealthSensors(SystemFiles(pi), Path("/data")).read()
    assert [found[0] for check in CHECKS.values() if (found := check.find(sample))] == reasons.split()
    assert shown.items() <= figures(sample).items()


def test_an_nvme_drive_s_log():
    page = bytearray(512)
    page[0] = 0x04
    page[5] = 97
    page[48] = 2
    page[160] = 7
    assert parse_smart(bytes(page)) == DiskWear(97, False, 1_024_000, 7, True)


def test_the_disk_is_not_probed_at_the_start_and_then_rarely(pi):
    sensors = HealthSensors(SystemFiles(pi), Path("/data"))
    probe = pi / "data/sync-probe"
    probed = []
    for uptime in (1000, 1200, 1400, 1900, 5100):
        file_trees.write(pi, {"proc/uptime": f"{uptime} 0"})
        sensors.read()
        probed.append(probe.exists())
        probe.unlink(missing_ok=True)
    assert probed == [False, False, True, False, True]


def test_a_temperature_around_the_limit_does_not_flap():
    state = ConditionState()
    seen = ""
    for step, celsius in enumerate([81, 79] * 3 + [81] * 3 + [79, 81] * 20 + [70] * 22):
        state = advance(CHECKS["HighTemperature"], state, sample=HealthSample(15 * step, celsius))
        seen += "T" if state.finding else "-"
    assert seen == "-" * 8 + "T" * 61 + "--"


def start(rig, pi):
    board_devices = BoardDevices(SystemFiles(pi))
    rig.hooks = KubeletHooks(prepare_claimed=board_devices.prepare)
    rig.start()
    return HardwareMonitor(
        SystemFiles(pi),
        Path("/data"),
        board_devices=board_devices,
        devices=rig.kubelet.devices,
        report=rig.kubelet.set_hardware,
    )


async def test_health_becomes_conditions_events_and_figures(rig, pi):
    def voltage():
        return [
            (each.status, each.message)
            for node in rig.notes.nodes[-1:]
            for each in node.status.conditions
            if each.type == "UnderVoltage"
        ]

    rig.settings["stats_period"] = 0.05
    monitor = start(rig, pi)
    file_trees.write(pi, {WORD: "1"})
    await monitor.check_health()
    await rig.until(lambda: voltage() and voltage()[0][0] == "True")
    file_trees.write(pi, {WORD: "0", "proc/uptime": "2000 0"})
    await monitor.check_health()
    await rig.until(lambda: voltage() == [("False", "not now, but it has occurred since boot")])
    told = [
        (each.type, each.reason)
        for each in rig.notes.events
        if "Voltage" in each.reason or "Wifi" in each.reason
    ]
    assert told == [("Warning", "SupplyVoltageLow"), ("Normal", "NoUnderVoltage")]
    await rig.until(
        lambda: (
            rig.notes.summaries and rig.notes.summaries[-1]["node"]["board"].get("underVoltageCount") == 1
        ),
        150,
    )


def spec_of(rig, name):
    found = [each.spec for each in rig.machine.containers.values()]
    return next((each for each in found if each.labels["edgekube.io/container-name"] == name), None)


def waits(rig, uid, words):
    return any(words in str(each.container_statuses) for each in rig.notes.statuses.get(uid, ()))


@pytest.mark.root
async def test_limits_and_claims_never_get_one_device_and_wait_for_theirs(rig, pi, pod_of):
    def pod(name, resources, **spec):
        return pod_of({"containers": [{"name": name, "resources": resources}], **spec}, name=name, uid=name)

    def claim(name, serial):
        meta = meta_v1.ObjectMeta(name=name, namespace="default")
        devices = (("r", f"camera-046d-0825-{serial}"),)
        rig.cache.resource_claims.set(
            ClaimedDevices(metadata=meta, devices=devices, node="pi", reserved_for=(name,))
        )

    def claiming(name, claimed):
        return pod(
            name,
            {"claims": [{"name": "door"}]},
            resourceClaims=[{"name": "door", "resourceClaimName": claimed}],
        )

    def given(name):
        return {each.target: Path(each.source).name for each in spec_of(rig, name).devices}

    file_trees.plug(pi, "1-1", "video2", serial="a")
    file_trees.plug(pi, "1-2", "video4", serial="b")
    os.chown(pi / "dev/video4", 0, 44)
    monitor = start(rig, pi)
    claim("owner", "a")
    rig.put(pod("any", {"limits": {"edgekube.io/camera": "1"}}))
    await rig.until(lambda: spec_of(rig, "any"))
    assert rig.notes.nodes[0].metadata.labels["edgekube.io/camera"] == "true"
    assert given("any") == {"/dev/video4": "video4", "/dev/edgekube/camera0": "video4"}
    assert spec_of(rig, "any").security.groups == (44,)
    file_trees.unplug(pi, "video2")
    await monitor.check_devices()
    claim("late", "b")
    for each in (
        claiming("owner", "owner"),
        claiming("thief", "owner"),
        claiming("late", "late"),
        pod("pins", {"limits": {"edgekube.io/gpio": "1"}}),
    ):
        rig.put(each)
    await rig.until(lambda: waits(rig, "owner", "camera-046d-0825-a is not connected"))
    await rig.until(lambda: any("not reserved" in event.message for event in rig.notes.events))
    await rig.until(
        lambda: waits(rig, "late", "in use") and waits(rig, "pins", "unavailable for edgekube.io/gpio")
    )
    file_trees.write(pi, {"dev/gpiochip0": ""})
    file_trees.plug(pi, "1-3", "video6", serial="a")
    await monitor.check_devices()
    await rig.until(lambda: spec_of(rig, "owner") and spec_of(rig, "pins"))
    assert given("owner") == {"/dev/video6": "video6", "/dev/edgekube/door": "video6"}
    assert spec_of(rig, "owner").security.groups == ()
    assert not spec_of(rig, "thief")
