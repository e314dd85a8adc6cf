"""Read a board's temperature, CPU frequency, voltage and throttling flags.

The values come from sysfs and from the Raspberry Pi's `vcgencmd`.
"""

import re
from dataclasses import dataclass

from .board import Board

SCRIPT = """
grep -sH . /sys/class/thermal/thermal_zone*/temp /sys/class/hwmon/*/in0_lcrit_alarm \
    /sys/devices/system/cpu/cpu0/cpufreq/scaling_cur_freq || true
for question in get_throttled measure_volts 'pmic_read_adc EXT5V_V'; do \
vcgencmd $question 2>/dev/null || true; done
"""
# For each unit, the pattern that finds a value and the divisor that converts it.
MEASUREMENTS = {
    "°C": (r"/temp:(-?\d+)", 1000),
    "MHz": (r"scaling_cur_freq:(\d+)", 1000),
    "V core": (r"volt=([\d.]+)V", 1),
    "V supply": (r"EXT5V_V volt\(\d+\)=([\d.]+)V", 1),
}
# The names of the low bits of get_throttled. The same bits shifted by 16 mean that the condition has occurred
# since boot.
FLAGS = ("under-voltage", "frequency capped", "throttled", "soft temperature limit")


@dataclass(frozen=True)
class Readings:
    """The output of one or more runs of SCRIPT."""

    text: str

    def flags(self, shift: int) -> list[str]:
        words = [int(each, 16) for each in re.findall(r"throttled=(0x\w+)", self.text)]
        words.append(int("in0_lcrit_alarm:1" in self.text))
        return [name for bit, name in enumerate(FLAGS, shift) if any(word >> bit & 1 for word in words)]

    @property
    def faults(self) -> list[str]:
        """The active flags that call for a better power supply or better cooling.

        The soft temperature limit is excluded, because a Pi 3 B+ reaches it at 60 °C by design.
        """
        return [name for name in self.flags(0) if name != FLAGS[-1]]


def sample(board: Board) -> Readings:
    return Readings(board.run(SCRIPT))


def summary(readings: Readings) -> str:
    """Summarize the range of each measurement. Return "" if the board has no sensors."""
    parts = []
    for unit, (pattern, divisor) in MEASUREMENTS.items():
        if values := [round(float(each) / divisor, 2) for each in re.findall(pattern, readings.text)]:
            parts.append(f"{' to '.join(f'{each:g}' for each in sorted({min(values), max(values)}))} {unit}")
    if "throttled=" in readings.text:
        parts.append(f"since the boot: {', '.join(readings.flags(16)) or 'never throttled'}")
    return ", ".join(parts)
