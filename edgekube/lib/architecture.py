"""Converts CPU architectures to the Go names that Kubernetes and container images use."""

import platform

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


def goarch(machine: str = "") -> str:
    """Return the GOARCH name for a `uname -m` value. The default is this machine."""
    machine = machine or platform.machine()
    return ARCHITECTURES.get(machine, machine)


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
