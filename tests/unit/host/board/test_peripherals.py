"""Tests the discovery of devices and their node labels on simulated /dev and /sys trees."""

from edgekube.host.board.peripherals import feature_labels, find_peripherals
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees


def devices_by_name(root):
    return {
        each.name: " ".join(each.nodes).replace("/dev/", "") for each in find_peripherals(SystemFiles(root))
    }


def test_all_supported_peripherals_are_discovered_and_labeled(tmp_path):
    file_trees.pi4(tmp_path)
    nodes = (
        "gpiochip0 gpiomem i2c-1 spidev0.0 dri/card0 dri/renderD128 snd/timer apex_0 hailo0 video0 video10 "
        "mem ttyS0 ttyS1 ttyAMA1"
    )
    file_trees.write(tmp_path, {f"dev/{node}": "" for node in nodes.split()})
    for name, kind in (("ttyS0", "4"), ("ttyS1", "0"), ("ttyAMA1", "32")):
        file_trees.write(
            tmp_path / "sys/class/tty",
            {f"{name}/type": kind, f"{name}/device/uevent": "", "console/active": "ttyS0 tty1"},
        )
    file_trees.write(
        tmp_path / "sys/bus/usb/devices/2-1",
        {"idVendor": "1a6e", "idProduct": "089a", "busnum": "2", "devnum": "14"},
    )
    file_trees.write(tmp_path / "sys/block/nvme0n1", {"size": "9", "device/uevent": ""})
    file_trees.plug(tmp_path, "1-1", "video9", serial="A/1")
    file_trees.plug(tmp_path, "1-1", "video11", serial="A/1", index=1)
    assert devices_by_name(tmp_path) == {
        "camera-046d-0825-a-1": "video9 video11",
        "camera-csi": "video0 video10",
        "video-codec": "video10",
        "coral-2-1": "bus/usb/002/014",
        "coral-apex-0": "apex_0",
        "hailo-hailo0": "hailo0",
        "gpio": "gpiochip0 gpiomem",
        "gpu": "dri/renderD128",
        "i2c": "i2c-1",
        "spi": "spidev0.0",
        "serial-uart-ttyama1": "ttyAMA1",
    }
    files = SystemFiles(tmp_path)
    true = "camera coral gpio hailo i2c serial spi video-codec storage-nvme usb-046d_0825"
    expected = {f"edgekube.io/{name}": "true" for name in true.split()} | {
        "edgekube.io/gpu": "v3d",
        "edgekube.io/rtc": "false",
    }
    assert feature_labels(files, find_peripherals(files)) == expected


def test_names_of_usb_serial_devices_do_not_depend_on_the_order_in_which_they_were_plugged_in(tmp_path):
    for root, nodes in ((tmp_path / "a", "0123"), (tmp_path / "b", "3210")):
        for port, (number, serial) in enumerate(zip(nodes, ("", "same", "same", "x" * 200), strict=True)):
            file_trees.plug(root, f"1-{port}", f"ttyUSB{number}", serial=serial)
    first = devices_by_name(tmp_path / "a")
    second = devices_by_name(tmp_path / "b")
    assert [int(first[name][-1]) + int(second[name][-1]) for name in first] == [3] * 4
    assert max(map(len, first)) == 63


def test_link_to_a_gpio_controller_is_not_offered_as_a_second_controller(tmp_path):
    file_trees.write(tmp_path, {"dev/gpiochip0": "", "dev/gpiochip10": ""})
    (tmp_path / "dev/gpiochip4").symlink_to("gpiochip0")
    assert devices_by_name(tmp_path) == {"gpio": "gpiochip0 gpiochip10"}


def test_display_has_the_cards_with_connectors_and_the_gpu_but_no_terminal(tmp_path):
    file_trees.write(tmp_path, {f"dev/{node}": "" for node in ("dri/card0", "dri/card1", "dri/renderD128")})
    assert devices_by_name(tmp_path) == {"gpu": "dri/renderD128"}
    connectors = {f"sys/class/drm/card1-HDMI-A-{number}/status": "disconnected" for number in (1, 2)}
    others = {f"dev/{node}": "" for node in ("fb0", "tty1", "uinput", "input/event0", "input/mice")}
    file_trees.write(tmp_path, connectors | others)
    assert devices_by_name(tmp_path) == {
        "display": "dri/card1 fb0 dri/renderD128",
        "gpu": "dri/renderD128",
        "input": "input/event0 input/mice",
    }
