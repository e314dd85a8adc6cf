"""Find the devices in /dev and /sys that pods can request, and derive node labels from them."""

import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from edgekube.api.edge.devices import MAX_DEVICES, resource_name
from edgekube.host.board.facts import disk_kind, gpu
from edgekube.host.board.system_files import SystemFiles, read, read_number

SHARED_NODES = {
    "gpio": ("gpiochip*", "gpiomem*"),
    "i2c": ("i2c-*",),
    "spi": ("spidev*",),
    "gpu": ("dri/renderD*", "mali0"),
    "sound": ("snd/pcm*", "snd/control*", "snd/timer"),
}
"""The device files of each kind of shared device, as glob patterns relative to /dev."""
EXCLUSIVE_NODES = {"coral": "apex_*", "hailo": "hailo*"}
CORAL_USB = frozenset({("1a6e", "089a"), ("18d1", "9302")})
"""The USB vendor and product IDs of a Coral accelerator, before and after its firmware is loaded."""
CAMERAS = re.compile(r"unicam|rp1-cfe|camera|csi", re.IGNORECASE)
CODECS = re.compile(r"codec|hevc|rpivid|vdec|venc|vpu|cedrus", re.IGNORECASE)
CSI_CAMERA = "camera-csi"
USB_ATTRIBUTES = {"vendorId": "idVendor", "productId": "idProduct", "serial": "serial", "product": "product"}


class Peripheral(NamedTuple):
    """A device that pods can request.

    `name` is a DNS label that stays the same across reboots. `nodes` are the device's files in /dev, with the
    main one first.
    """

    kind: str
    name: str
    nodes: tuple[str, ...]
    attributes: Mapping[str, str]


def change_marker(files: SystemFiles) -> object:
    """Return a value that changes whenever a device is added or removed. It is cheap to read."""
    return files.text("/sys/kernel/uevent_seqnum"), files.modified_ns("/dev")


def find_peripherals(files: SystemFiles) -> list[Peripheral]:
    """Return the connected peripherals, sorted by name."""
    found = [*_console(files), *_video(files), *_serial_ports(files), *_usb_corals(files)]
    for kind, patterns in SHARED_NODES.items():
        # Raspberry Pi OS links gpiochip4 to gpiochip0. The link must not become a second device file in a
        # container, because Blinka refuses to choose between two controllers for the same pins.
        nodes = tuple(node for node in _nodes(files, patterns) if not files.path(node).is_symlink())
        if nodes and nodes != ("/dev/snd/timer",):
            found.append(Peripheral(kind, kind, nodes, {}))
    for kind, pattern in EXCLUSIVE_NODES.items():
        found += [
            Peripheral(kind, _name(kind, Path(node).name), (node,), {}) for node in _nodes(files, [pattern])
        ]
    # Cheap adapters often share a serial number, so add the port to duplicate names.
    names = [each.name for each in found]
    distinct = {
        each.name if names.count(each.name) == 1 else _name(each.name, each.attributes.get("port", "")): each
        for each in found
    }
    return [distinct[name]._replace(name=name) for name in sorted(distinct)][:MAX_DEVICES]


def feature_labels(files: SystemFiles, peripherals: Sequence[Peripheral]) -> dict[str, str]:
    """Return the node labels for hardware that can be added or removed at run time."""
    labels = {each.kind: "true" for each in peripherals}
    labels |= {
        f"usb-{each.attributes['vendorId']}_{each.attributes['productId']}": "true"
        for each in peripherals
        if "vendorId" in each.attributes
    }
    if driver := gpu(files):
        labels["gpu"] = driver
    for disk in files.glob("/sys/block/*"):
        if (disk / "device").exists() and read_number(disk / "size"):
            kinds = (disk_kind(disk), "usb" if _usb_device(disk) else "")
            labels |= {f"storage-{kind}": "true" for kind in kinds if kind}
    labels["rtc"] = "true" if files.glob("/sys/class/rtc/rtc*") else "false"
    if files.glob("/sys/class/ieee80211/*"):
        labels["wifi"] = "true"
    if files.glob("/sys/class/bluetooth/hci*"):
        labels["bluetooth"] = "true"
    return {resource_name(name): value for name, value in labels.items()}


def _console(files: SystemFiles) -> Iterator[Peripheral]:
    # A card without connectors, such as a Raspberry Pi's 3D core, cannot drive a screen.
    cards = (f"dri/{each.name.partition('-')[0]}" for each in files.glob("/sys/class/drm/card*-*"))
    if screens := _nodes(files, (*cards, "fb[0-9]*")):
        yield Peripheral("display", "display", (*screens, *_nodes(files, SHARED_NODES["gpu"])), {})
    # `mice` exists while nothing is connected, so a pod can start before its keyboard is plugged in.
    if nodes := _nodes(files, ("input/event*", "input/mice")):
        yield Peripheral("input", "input", nodes, {})


def _video(files: SystemFiles) -> Iterator[Peripheral]:
    folders = sorted(
        files.glob("/sys/class/video4linux/video*"), key=lambda each: read_number(each / "index")
    )
    by_usb: dict[Path | None, list[Path]] = {}
    for folder in folders:
        by_usb.setdefault(_usb_device(folder), []).append(folder)
    built_in = {folder.name: read(folder / "name") for folder in by_usb.pop(None, ())}
    for usb, usb_folders in by_usb.items():
        if usb and (nodes := _nodes(files, (folder.name for folder in usb_folders))):
            yield _on_usb("camera", usb, nodes)
    media = {
        each.name: read(each / "model")
        for each in files.glob("/sys/bus/media/devices/*")
        if not _usb_device(each)
    }
    codecs = [node for node, name in (built_in | media).items() if CODECS.search(name)]
    if _nodes(files, codecs):
        yield Peripheral("video-codec", "video-codec", _nodes(files, (*codecs, "dma_heap/*")), {})
    sensors = [node for node, name in built_in.items() if CAMERAS.search(name)]
    if _nodes(files, sensors):
        # libcamera needs the whole pipeline, including the receiver, sensor, ISP, encoder and buffers.
        nodes = _nodes(files, (*sensors, *built_in, *media, "v4l-subdev*", "dma_heap/*"))
        yield Peripheral("camera", CSI_CAMERA, nodes, {"bus": "csi"})


def _serial_ports(files: SystemFiles) -> Iterator[Peripheral]:
    # Exclude consoles, because a pod could read kernel messages and typed passwords from them.
    consoles = files.text("/sys/class/tty/console/active").split()
    for folder in files.glob("/sys/class/tty/tty[A-Za-z]*"):
        nodes = _nodes(files, [folder.name])
        if (
            not nodes
            or folder.name in consoles
            or not (folder / "device").exists()
            or read(folder / "type") == "0"
        ):
            continue
        if usb := _usb_device(folder):
            # One adapter can have several ports. The directory of each interface has a name like 1-1.2:1.0.
            interface = folder.resolve().relative_to(usb).parts[0].rpartition(".")[2]
            port = read(folder / "device/port_number").lstrip("0")
            yield _on_usb("serial", usb, nodes, part=f"if{interface}-{port}")
        else:
            yield Peripheral(
                "serial", _name("serial", "uart", folder.name), nodes, {"bus": "uart", "port": folder.name}
            )


def _usb_corals(files: SystemFiles) -> Iterator[Peripheral]:
    for usb in files.glob("/sys/bus/usb/devices/*"):
        if (read(usb / "idVendor"), read(usb / "idProduct")) in CORAL_USB:
            node = f"/dev/bus/usb/{read_number(usb / 'busnum'):03}/{read_number(usb / 'devnum'):03}"
            yield Peripheral("coral", _name("coral", usb.name), (node,), {"bus": "usb", "port": usb.name})


def _on_usb(kind: str, usb: Path, nodes: tuple[str, ...], *, part: str = "") -> Peripheral:
    attributes = {
        name: re.sub(r"[^ -~]", "?", read(usb / file))[:64] for name, file in USB_ATTRIBUTES.items()
    }
    name = _name(
        kind, attributes["vendorId"], attributes["productId"], attributes["serial"] or usb.name, part
    )
    return Peripheral(kind, name, nodes, {"bus": "usb", "port": usb.name, **attributes})


def _usb_device(folder: Path) -> Path | None:
    return next((each for each in folder.resolve().parents if (each / "idVendor").exists()), None)


def _nodes(files: SystemFiles, patterns: Iterable[str]) -> tuple[str, ...]:
    paths = (path for pattern in patterns for path in files.glob(f"/dev/{pattern}"))
    return tuple(dict.fromkeys(f"/{path.relative_to(files.root)}" for path in paths if not path.is_dir()))


def _name(*parts: str) -> str:
    name = re.sub(r"[^a-z0-9]+", "-", "-".join(parts).lower()).strip("-")
    return name if len(name) <= 63 else f"{name[:54]}-{zlib.crc32(name.encode()):08x}"
