"""Tests which descriptions of the hardware a container gets with each kind of device."""

import pytest

from edgekube.agent.kubelet.devices.manager import DeviceError
from edgekube.api.edge.devices import KINDS
from tests.support.boards import file_trees
from tests.support.kubelet.hardware import board_devices_of, pi

__all__ = ["pi"]

DEVICES = {
    "gpio": ("gpio", {"/sys/firmware"}),
    "i2c": ("i2c", {"/sys/firmware"}),
    "spi": ("spi", {"/sys/firmware"}),
    "serial": ("serial-046d-0825-1-1-if0", {"/sys/firmware"}),
    "camera": ("camera-csi", {"/sys/firmware", "/run/udev/data"}),
    "sound": ("sound", {"/run/udev/data"}),
    "display": ("display", {"/run/udev/data"}),
    "input": ("input", {"/run/udev/data", "/dev/input", "/dev/edgekube/mine"}),
    "gpu": ("gpu", set()),
    "video-codec": ("video-codec", set()),
    "coral": ("coral-apex-0", set()),
    "hailo": ("hailo-hailo0", set()),
}


@pytest.fixture(autouse=True)
def _hardware(pi):
    nodes = (
        "gpiochip0 i2c-1 spidev0.0 video0 video10 snd/controlC0 dri/renderD128 apex_0 hailo0 fb0 input/mice"
    )
    file_trees.write(pi, {f"dev/{node}": "" for node in nodes.split()} | {"run/udev/data/c81:0": ""})
    file_trees.plug(pi, "1-1", "ttyUSB0")


@pytest.mark.parametrize("kind", KINDS)
def test_container_gets_only_the_descriptions_that_its_kind_of_device_needs(pi, kind):
    file_trees.device_tree(pi)
    name, expected = DEVICES[kind]
    mounts = board_devices_of(pi).prepare({"mine": name}).mounts
    assert {each.target for each in mounts} == expected
    assert all(each.read_only for each in mounts)


def test_copy_of_device_tree_has_the_camera_sensor_but_no_private_property(pi):
    file_trees.device_tree(pi)
    board_devices_of(pi).prepare({"mine": "camera-csi"})
    copy = pi / "run/firmware"
    assert (copy / "devicetree/base/soc/i2c0mux/i2c@1/imx708@1a").is_dir()
    assert not [each for each in copy.rglob("*") if each.is_file() and b"CANARY" in each.read_bytes()]


def test_firmware_stays_masked_on_a_machine_without_a_device_tree(pi):
    assert board_devices_of(pi).prepare({"mine": "gpio"}).mounts == ()


def test_container_waits_while_the_device_tree_cannot_be_copied(pi):
    file_trees.device_tree(pi)
    (pi / "run/firmware").touch()
    with pytest.raises(DeviceError, match="cannot copy the device tree"):
        board_devices_of(pi).prepare({"mine": "gpio"})
    (pi / "run/firmware").unlink()
    assert board_devices_of(pi).prepare({"mine": "gpio"}).mounts
