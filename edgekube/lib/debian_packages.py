"""The commands that error messages suggest for installing a missing program."""

UNWANTED_UNITS = {
    "docker-registry": ("docker-registry",),
    "etcd-server": ("etcd",),
    "haproxy": ("haproxy",),
    "mosquitto": ("mosquitto",),
    "nfs-common": ("rpcbind.socket", "rpcbind"),
    "podman": ("podman.socket", "podman", "podman-restart", "podman-auto-update.timer", "podman-auto-update"),
}
"""The systemd units that Debian enables when it installs a package. edgekube needs only the programs."""


def install_command(*packages: str) -> str:
    """Return a shell command that installs Debian packages and leaves none of their services running."""
    command = f"sudo apt-get install -y {' '.join(packages)}"
    units = [unit for package in packages for unit in UNWANTED_UNITS.get(package, ())]
    return f"{command} && sudo systemctl disable --now {' '.join(units)}" if units else command
