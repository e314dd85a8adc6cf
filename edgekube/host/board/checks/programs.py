"""Check that the programs that edgekube depends on are installed."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass

from edgekube.host.board.base import PreflightFailure
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.debian_packages import TESTED_PODMAN_VERSIONS, install_command, is_tested_podman

PROGRAM_FOLDERS = ("/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin")
HELPER_FOLDERS = (
    "/usr/libexec/podman",
    "/usr/lib/podman",
    "/usr/local/libexec/podman",
    "/usr/local/lib/podman",
)


@dataclass(frozen=True, slots=True)
class Program:
    """A required program and its Debian package. Any one of `names` is sufficient."""

    names: tuple[str, ...]
    package: str
    fatal: bool = True


PROGRAMS = (
    Program(("podman",), "podman"),
    Program(("conmon",), "conmon"),
    Program(("crun", "runc"), "crun"),
    Program(("netavark",), "netavark"),
    Program(("ip",), "iproute2"),
    Program(("setpriv", "nsenter", "unshare"), "util-linux"),
    Program(("nft",), "nftables", fatal=False),
)
SERVER_PROGRAMS = (Program(("mosquitto",), "mosquitto"),)


def installed(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that the programs that this machine needs as a server or a node are installed."""
    files = inputs.files
    required = [*(PROGRAMS if inputs.agent else ()), *(SERVER_PROGRAMS if inputs.server else ())]
    for fatal in (True, False):
        missing = [p for p in required if p.fatal is fatal and not _is_installed(files, p)]
        if missing:
            names = ", ".join(" or ".join(program.names) for program in missing)
            status = "missing" if fatal else "not installed (optional)"
            yield PreflightFailure(
                f"{status}: {names}",
                install_command(*(program.package for program in missing)),
                fatal=fatal,
                reason="ProgramMissing",
            )


def podman_version(inputs: CheckInputs) -> Iterator[PreflightFailure]:
    """Check that podman's version is tested. A podman that is missing or fails is reported elsewhere."""
    # The programs in a copy of another machine's files must not run.
    if str(inputs.files.root) != "/" or not (program := shutil.which("podman")):
        return
    try:
        version = subprocess.check_output((program, "--version"), text=True, timeout=10).rpartition(" ")[2]  # noqa: S603
    except subprocess.SubprocessError:
        return
    if not is_tested_podman(version):
        yield PreflightFailure(
            f"edgekube is not tested with podman {version.strip()}",
            f"install podman {' or '.join(TESTED_PODMAN_VERSIONS)}, or upgrade edgekube",
            reason="PodmanUntested",
        )


def _is_installed(files: SystemFiles, program: Program) -> bool:
    search_path = os.environ.get("PATH", "").split(os.pathsep) if str(files.root) == "/" else []
    folders = (*PROGRAM_FOLDERS, *HELPER_FOLDERS, *(folder for folder in search_path if folder))
    return any(files.exists(f"{folder}/{name}") for name in program.names for folder in folders)
