"""What a machine's architecture is called by Go, and so by Kubernetes and by images."""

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
"""`uname -m` to GOARCH."""


def goarch(machine: str = "") -> str:
    """Return the GOARCH of `machine` (as `uname -m` has it), or of this one."""
    machine = machine or platform.machine()
    return ARCHITECTURES.get(machine, machine)


def architecture_mismatch(image: str, node: str) -> str:
    """Say why an image will not run on a node, both by GOARCH; "" if it will, or does not tell."""
    if not image or goarch(image) == node or (image, node) in {("arm", "arm64"), ("386", "amd64")}:
        return ""
    return (
        f'is built for {image}, and this node is {node}: without emulation it fails with "exec format error". '
        f"Use an image for linux/{node}, or the nodeSelector kubernetes.io/arch: {image}"
    )
