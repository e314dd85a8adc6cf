"""Tests how hw_tests/ interprets the sensors of a Raspberry Pi, which emulated boards do not have."""

from hw_tests.sensors import Readings, summary

HEALTHY_SAMPLE = (
    "/sys/class/thermal/thermal_zone0/temp:48150\nthrottled=0x0\nvolt=0.7200V\n EXT5V_V "
    "volt(24)=5.10540000V\n"
)
UNDERVOLTAGE_SAMPLE = (
    "/sys/class/thermal/thermal_zone0/temp:71000\nthrottled=0x50005\n EXT5V_V volt(24)=4.61000000V\n"
)


def test_hardware_test_reports_a_fault_if_even_one_sensor_sample_shows_under_voltage():
    assert not Readings(HEALTHY_SAMPLE).faults
    readings = Readings(HEALTHY_SAMPLE + UNDERVOLTAGE_SAMPLE + HEALTHY_SAMPLE)
    assert readings.faults == ["under-voltage", "throttled"]
    assert (
        summary(readings)
        == "48.15 to 71 °C, 0.72 V core, 4.61 to 5.11 V supply, since the boot: under-voltage, throttled"
    )
    assert Readings("/sys/class/hwmon/hwmon1/in0_lcrit_alarm:1").faults == ["under-voltage"]
