"""Converts CPU architectures to the Go names that Kubernetes and container images use."""

import platform
import struct

ARCHITECTURES = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "armv8l": "arm",
    "armv7l": "arm",
    "armv6l": "arm",
    "i686": "386",
    "riscv64": "riscv64",
}
"""The GOARCH name for each output of `uname -m`."""
USERLAND_32_BIT = {"arm64": "arm", "amd64": "386"}
"""The architecture of a 32-bit userland on each 64-bit kernel, as used by Raspberry Pi OS."""
POINTER_BITS = struct.calcsize("P") * 8


def goarch(machine: str = "") -> str:
    """Return the GOARCH name for a `uname -m` value. The default is that of this machine's programs."""
    if not machine:
        return userland_architecture(platform.machine(), POINTER_BITS)
    return ARCHITECTURES.get(machine, machine)


def userland_architecture(machine: str, pointer_bits: int) -> str:
    """Return the GOARCH name of the programs on a machine, which can differ from that of its kernel.

    Args:
        machine: The output of `uname -m`.
        pointer_bits: The pointer size of the programs, 32 or 64.
    """
    kernel = ARCHITECTURES.get(machine, machine)
    return USERLAND_32_BIT.get(kernel, kernel) if pointer_bits == 32 else kernel


def architecture_mismatch(image: str, node: str) -> str:
    """Explain why an image cannot run on a node, given the GOARCH name of each.

    Return "" if the image can run or if its architecture is unknown.
    """
    if not image or goarch(image) == node or (image, node) in {("arm", "arm64"), ("386", "amd64")}:
        return ""
    return (
        f"is built for {image}, and this node is {node}: "
        'without emulation it fails with "exec format error". '
        f"Use an image for linux/{node}, or the nodeSelector kubernetes.io/arch: {image}"
    )
