"""The Debian packages that edgekube uses: their tested versions, and the command that installs them."""

UNWANTED_UNITS = {
    "docker-registry": ("docker-registry",),
    "etcd-server": ("etcd",),
    "haproxy": ("haproxy",),
    "mosquitto": ("mosquitto",),
    "nfs-common": ("rpcbind.socket", "rpcbind"),
    "podman": ("podman.socket", "podman", "podman-restart", "podman-auto-update.timer", "podman-auto-update"),
}
"""The systemd units that Debian enables when it installs a package. edgekube needs only the programs."""
TESTED_PODMAN_VERSIONS = ("4.3", "5.4")
"""The versions of Debian 12 and 13, whose files `edgekube.host.runtime.podman.private_files` recognizes."""


def is_tested_podman(version: str) -> bool:
    """Return whether edgekube is tested with a version of podman, such as "4.3.1"."""
    return ".".join(version.split(".")[:2]) in TESTED_PODMAN_VERSIONS


def install_command(*packages: str) -> str:
    """Return a shell command that installs Debian packages and leaves none of their services running."""
    command = f"sudo apt-get install -y {' '.join(packages)}"
    units = [unit for package in packages for unit in UNWANTED_UNITS.get(package, ())]
    return f"{command} && sudo systemctl disable --now {' '.join(units)}" if units else command
