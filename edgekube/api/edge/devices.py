"""Names for the board devices that pods can request, such as GPIO, I2C and cameras."""

DRIVER = "edgekube.io"
"""The DRA driver name in the ResourceSlices of board devices.

It is also the domain of their attributes, node labels and extended resources.
"""
INVENTORY_ANNOTATION = "edgekube.io/devices"
"""The Node annotation that lists the node's devices.

The value is a JSON object that maps each device name to its attributes, including `kind`.
"""
GONE_DRIVERS_ANNOTATION = "edgekube.io/gone-dra-drivers"
"""The Node annotation with a comma-separated list of the DRA drivers that were removed from the node.

The ResourceSlices of these drivers are deleted.
"""
CLASS_RESOURCE_PREFIX = "deviceclass.resource.kubernetes.io/"
"""The prefix that turns the name of a DeviceClass into an extended resource name (KEP-5004)."""
SHARED_KINDS = ("gpio", "i2c", "spi", "gpu", "sound", "video-codec")
"""The device kinds that pods share.

All hardware of such a kind on a board counts as one device. The kernel arbitrates access to lines, addresses
and processing time.
"""
CONSOLE_KINDS = ("display", "input")
"""The device kinds that form a node's console. Each has at most one device, which is named after it."""
CONSOLE_ANNOTATION = "edgekube.io/console-devices"
"""The Namespace annotation that lists the CONSOLE_KINDS which its pods may use despite Pod Security."""
EXCLUSIVE_KINDS = ("camera", "serial", "coral", "hailo", *CONSOLE_KINDS)
"""The device kinds for which each device is allocated to only one pod."""
KINDS = (*SHARED_KINDS, *EXCLUSIVE_KINDS)
MAX_DEVICES = 64


def resource_name(kind: str) -> str:
    """Return the extended resource name for a kind of board device, such as GPIO or I2C.

    The same name is the key of the node label for that kind of device.
    """
    return f"{DRIVER}/{kind}"


def class_name(kind: str) -> str:
    """Return the name of the DeviceClass for a kind of board device, such as GPIO or I2C."""
    return f"{kind}.{DRIVER}"


CLASS_SELECTORS = {
    f'device.driver == "{DRIVER}" && device.attributes["{DRIVER}"].kind == "{kind}"': kind for kind in KINDS
}
"""Maps the CEL selector of each built-in DeviceClass to its device kind.

This allows these selectors to be evaluated without loading the CEL library.
"""
