"""Check that the programs that edgekube depends on are installed."""

import os
import shutil
import subprocess
from collections.abc import Iterator

from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.debian_packages import install_command, is_tested_podman
from edgekube.lib.problems import Problem

PROGRAM_FOLDERS = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
HELPER_FOLDERS = (
    "/usr/libexec/podman",
    "/usr/lib/podman",
    "/usr/local/libexec/podman",
    "/usr/local/lib/podman",
)
PROGRAMS = {
    "podman": ("podman",),
    "conmon": ("conmon",),
    "crun": ("crun", "runc"),
    "netavark": ("netavark",),
    "iproute2": ("ip",),
    "util-linux": ("setpriv", "nsenter", "unshare"),
}
"""The Debian packages that a node needs. Any one of a package's programs is sufficient."""


def installed(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that the programs that this machine needs as a server or a node are installed."""
    required = (PROGRAMS if inputs.agent else {}) | ({"mosquitto": ("mosquitto",)} if inputs.server else {})
    if missing := [package for package, names in required.items() if not _is_installed(inputs.files, names)]:
        yield Problem(
            reason="ProgramMissing",
            message=f"Not installed: {', '.join(' or '.join(required[each]) for each in missing)}.",
            values={"command": install_command(*missing)},
        )


def podman_version(inputs: CheckInputs) -> Iterator[Problem]:
    """Check that podman's version is tested. A podman that is missing or fails is reported elsewhere."""
    # The programs in a copy of another machine's files must not run.
    if str(inputs.files.root) != "/" or not (program := shutil.which("podman")):
        return
    try:
        version = subprocess.check_output((program, "--version"), text=True, timeout=10).rpartition(" ")[2]  # noqa: S603
    except subprocess.SubprocessError:
        return
    if not is_tested_podman(version):
        yield Problem(
            reason="PodmanUntested", message=f"edgekube is not tested with podman {version.strip()}."
        )


def _is_installed(files: SystemFiles, names: tuple[str, ...]) -> bool:
    search_path = os.environ.get("PATH", "").split(os.pathsep) if str(files.root) == "/" else []
    folders = (*PROGRAM_FOLDERS, *HELPER_FOLDERS, *(folder for folder in search_path if folder))
    return any(files.exists(f"{folder}/{name}") for name in names for folder in folders)
