"""Devices of boards that pods can ask for: their kinds, and how a node lists them."""

DRIVER = "edgekube.io"
"""Driver of their ResourceSlices, and domain of their attributes, node labels and extended resources."""
INVENTORY_ANNOTATION = "edgekube.io/devices"
"""Annotation of a Node, JSON: attributes (`kind` among them) by device name."""
GONE_DRIVERS_ANNOTATION = "edgekube.io/gone-dra-drivers"
"""Annotation of a Node: DRA drivers that have left it, with commas between; their ResourceSlices are deleted."""
CLASS_RESOURCE_PREFIX = "deviceclass.resource.kubernetes.io/"
"""With the name of a DeviceClass, an extended resource that stands for its devices (KEP-5004)."""
SHARED_KINDS = ("gpio", "i2c", "spi", "gpu", "sound", "video-codec")
"""One device for all of a board's; pods share it, and the kernel arbitrates lines, addresses and time."""
EXCLUSIVE_KINDS = ("camera", "serial", "coral", "hailo")
"""Each device is one pod's."""
KINDS = (*SHARED_KINDS, *EXCLUSIVE_KINDS)
MAX_DEVICES = 64


def resource_name(kind: str) -> str:
    """Return the name of a kind's extended resource, and of its node label."""
    return f"{DRIVER}/{kind}"


def class_name(kind: str) -> str:
    """Return the name of a kind's DeviceClass."""
    return f"{kind}.{DRIVER}"


CLASS_SELECTORS = {
    f'device.driver == "{DRIVER}" && device.attributes["{DRIVER}"].kind == "{kind}"': kind for kind in KINDS
}
"""Kinds by the CEL expression of their DeviceClass; these are understood without loading the CEL library."""
