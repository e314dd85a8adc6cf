"""Tests simulated board devices in real containers, with the libraries that apps use."""

import json
import os
import stat
from pathlib import Path

import pytest

from edgekube.host.runtime.spec import ContainerSecurityContext, Mount
from tests.support.boards import file_trees
from tests.support.kubelet.hardware import board_devices_of, pi
from tests.support.runtime.podman_node import node, text, wait_for_exit
from tools.downloads import GPIO_LIBRARIES, library_folder

__all__ = ["node", "pi"]

pytestmark = pytest.mark.root

GROUP = 997
HEADER_MINOR = 3
SIMULATE_BOARD = """
import builtins, io, json, os, sys, types

# Only a kernel with a device tree has the link /proc/device-tree, and this one has the wrong /proc/cpuinfo.
def open_on_board(name, *arguments, real_open=io.open, **options):
    name = str(name).replace("/proc/device-tree", "/sys/firmware/devicetree/base")
    return real_open(name.replace("/proc/cpuinfo", "/dev/null"), *arguments, **options)
builtins.open = io.open = open_on_board

# This compiled library drives the pins.
lgpio = sys.modules["lgpio"] = types.ModuleType("lgpio")
lgpio.__getattr__ = lambda name: 0
lgpio.gpiochip_open = lambda number: number
"""
IDENTIFY_BOARD = """
from RPi import GPIO
GPIO.setmode(GPIO.BCM)
from adafruit_blinka.agnostic import board_id, chip_id
from adafruit_blinka.microcontroller.generic_linux.lgpio_pin import CHIP
print(json.dumps([GPIO.RPI_INFO["TYPE"], GPIO._chip, board_id, chip_id, CHIP]))
"""
OPEN_HEADER = f"""
from unittest.mock import MagicMock

def minor(path):
    return os.minor(os.stat(path).st_rdev)

def open_chip(path):
    label = "pinctrl-rp1" if minor(path) == {HEADER_MINOR} else "other"
    return MagicMock(get_info=lambda: types.SimpleNamespace(label=label, num_lines=54))

lgpio.gpiochip_open = lambda number: minor("/dev/gpiochip%d" % number)
sys.modules["gpiod"] = MagicMock(__version__="2.2", Chip=open_chip)
sys.modules["colorzero"] = MagicMock()

from RPi import GPIO
GPIO.setmode(GPIO.BCM)
from gpiozero.pins.lgpio import LGPIOFactory
from adafruit_blinka.microcontroller.generic_linux.raspberry_pi_pin import _find_chip
chips = [GPIO._chip, LGPIOFactory()._handle, lgpio.gpiochip_open(_find_chip(17))]
print(json.dumps([GPIO.RPI_INFO["TYPE"], *chips]))
"""


def plug(pi, name, major, minor):
    path = pi / "dev" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    os.mknod(path, stat.S_IFCHR, os.makedev(major, minor))
    os.chown(path, 0, GROUP)
    path.chmod(0o660)


def restricted(allocation, *mounts):
    """Return the settings of an ordinary user's container that has an allocation."""
    security = ContainerSecurityContext(
        user="1000:1000", groups=allocation.groups, cap_drop=("ALL",), no_new_privileges=True
    )
    return {"devices": allocation.devices, "mounts": (*allocation.mounts, *mounts), "security": security}


async def run_with_libraries(node, pi, script):
    """Return the output of a Python script in a container that has the GPIO device."""
    allocation = board_devices_of(pi).prepare({"gpio0": "gpio"})
    folders = {name: name for name in ("/usr", "/lib", "/lib64") if Path(name).exists()}
    libraries = {f"/opt/{name}": library_folder(name) for name in GPIO_LIBRARIES}
    folders |= libraries | {"/sys/bus": pi / "sys/bus"}
    mounts = (Mount(source=str(source), target=target, read_only=True) for target, source in folders.items())
    _, output = await node.run_to_exit(
        *("/usr/bin/python3", "-c", SIMULATE_BOARD + script),
        env={"PYTHONPATH": ":".join(libraries)},
        **restricted(allocation, *mounts),
    )
    return output


async def test_gpio_libraries_identify_the_board_and_its_gpio_controller(node, pi):
    file_trees.device_tree(pi)
    plug(pi, "gpiochip2", 1, 3)
    output = await run_with_libraries(node, pi, IDENTIFY_BOARD)
    assert output == json.dumps(["Pi 4 Model B", 2, "RASPBERRY_PI_4B", "BCM2XXX", 2]) + "\n", output


async def test_gpio_libraries_open_the_pin_header_of_a_pi_5_whose_controller_has_a_link(node, pi):
    file_trees.device_tree(pi)
    tree = pi / "sys/firmware/devicetree/base"
    (tree / "system/linux,revision").write_bytes(bytes.fromhex("00d04170"))
    (tree / "soc/gpio@7e200000/compatible").write_text("raspberrypi,rp1-gpio\0")
    plug(pi, "gpiochip0", 1, 5)
    plug(pi, "gpiochip2", 1, HEADER_MINOR)
    (pi / "dev/gpiochip4").symlink_to("gpiochip2")
    output = await run_with_libraries(node, pi, OPEN_HEADER)
    assert output == json.dumps(["Pi 5 Model B", *[HEADER_MINOR] * 3]) + "\n", output


async def test_ordinary_mount_does_not_remove_the_mask_of_the_firmware_directory(node, pi):
    file_trees.device_tree(pi)
    mount = Mount(source=str(pi / "sys/firmware"), target="/sys/firmware")
    info, output = await node.run_to_exit("ls", "/sys/firmware", mounts=(mount,))
    assert (info.exit_code, output) == (0, "")


async def test_container_can_open_an_input_device_that_is_connected_later_but_no_other_device(node, pi):
    # No driver has this input device, so an open that the cgroup permits fails with another error.
    script = """
    until [ -e /dev/input/ready ]; do sleep 0.02; done
    for name in event9 fuse; do (true <> /dev/input/$name); done
    touch /dev/input/new
    """
    plug(pi, "input/mice", 13, 63)
    allocation = board_devices_of(pi).prepare({"input0": "input"})
    container, spec = await node.run("sh", "-c", script, **restricted(allocation))
    plug(pi, "input/event9", 13, 999)
    plug(pi, "input/fuse", 10, 229)
    (pi / "dev/input/ready").touch()
    await wait_for_exit(node.runtime, container)
    keyboard, other, write = (line.rpartition(": ")[2] for line in text(spec.log_path).splitlines())
    assert keyboard.startswith("No such device")
    assert (other, write) == ("Operation not permitted", "Read-only file system")
