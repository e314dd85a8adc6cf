"""Finds the machine's pending security updates, and whether it needs a reboot.

The agent's report and the installation both use this module, so they cannot disagree.

Raspbian (32-bit Raspberry Pi OS) and Raspberry Pi's own archive publish security fixes among their other
updates. All of their updates therefore count as security updates.
"""

import re
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import NamedTuple

from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.process.expendable import BACKGROUND
from edgekube.lib.process.helper_users import helper_environment
from edgekube.lib.process.programs import run_program

DPKG_STATUS = "/var/lib/dpkg/status"
LISTS = "/var/lib/apt/lists"
RELEASE_HEADER_BYTES = 2048
SECURITY_ARCHIVE = r"(?im)^((Label|Suite): .*-security|Origin: Raspbian)$"
RASPBERRY_PI_ARCHIVE = r"(?m)^Origin: Raspberry Pi Foundation$"
MANUAL_PACKAGES = (
    "edgekube$",
    "linux-.*(-rpi|[+]rpt)",
    "raspberrypi-(kernel|bootloader)",
    "raspi-firmware$",
    "rpi-eeprom",
    "firmware-brcm80211$",
)
"""Patterns for the packages that are never installed as security updates.

A Raspberry Pi has no boot menu, so a bad kernel or firmware would leave it unreachable.
"""


class AptError(EdgekubeError):
    """apt has failed, or it lacks the lists of a security archive."""


class PendingUpdates(NamedTuple):
    """The names of the installed packages that have a security update."""

    automatic: tuple[str, ...]
    manual: tuple[str, ...]
    """The packages that match `MANUAL_PACKAGES`, and those that the owner has excluded."""


class PackageState(NamedTuple):
    """The inputs of the count. While they stay equal, so does the count."""

    lists: tuple[tuple[str, int], ...]
    """The path and the modification time of each `Packages` file from a security archive."""
    lists_time: int
    """The Unix time at which the oldest of them was published. It does not depend on the board's clock."""
    status_modified_ns: int


def read_package_state(files: SystemFiles) -> PackageState:
    """Find the lists that apt has downloaded from security archives."""
    paths = files.glob(f"{LISTS}/*")
    lists: list[tuple[str, int]] = []
    times = []
    for release in (each for each in paths if each.name.endswith("Release")):
        with suppress(OSError, ValueError, OverflowError), release.open("rb") as file:
            header = file.read(RELEASE_HEADER_BYTES).decode(errors="replace")
            is_security = re.search(SECURITY_ARCHIVE, header)
            if not (is_security or re.search(RASPBERRY_PI_ARCHIVE, header)):
                continue
            prefix = release.name.removesuffix("Release").removesuffix("In")
            name = re.escape(prefix) + r".*Packages(\.[a-z0-9]+)?"
            lists += [(str(each), each.stat().st_mtime_ns) for each in paths if re.fullmatch(name, each.name)]
            date = parsedate_tz(header.partition("\nDate: ")[2].partition("\n")[0])
            # Raspberry Pi's archive covers only a few packages, and it can stay unchanged for weeks.
            if is_security:
                times.append(mktime_tz(date) if date else 0)
    return PackageState(tuple(lists), min(times, default=0), files.modified_ns(DPKG_STATUS))


async def find_pending(files: SystemFiles, state: PackageState) -> PendingUpdates:
    """Return the packages that have a newer version in the security lists.

    apt reads only those lists. That saves most of its memory, and a still newer version from a point release
    cannot hide a security update.

    Raises:
        AptError: The result is unknown.
    """
    if not (state.lists and state.lists_time and state.status_modified_ns):
        raise AptError("apt has no source of security updates")
    settings = {
        "Dir::State::status": files.path(DPKG_STATUS),
        "Dir::Etc::sourcelist": "/dev/null",
        "Dir::Etc::sourceparts": "/dev/null",
        # Lists from --with-source belong to no release, so the owner's preferences would misjudge them.
        "Dir::Etc::preferences": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "APT::Default-Release": "",
    }
    options = [f"--option={name}={value}" for name, value in settings.items()]
    sources = (f"--with-source={path}" for path, _ in state.lists)
    lines = await run_apt("apt", "list", "--upgradable", "--quiet=2", *options, *sources)
    names = {line.partition("/")[0] for line in lines}
    held = {line.partition(":")[0] for line in await run_apt("apt-mark", "showhold", *options)}
    patterns = await excluded_patterns()
    try:
        manual = {name for name in names if name in held or any(re.match(each, name) for each in patterns)}
    except re.error as error:
        raise AptError(f"Unattended-Upgrade::Package-Blacklist is invalid: {error}") from error
    return PendingUpdates(tuple(sorted(names - manual)), tuple(sorted(manual)))


async def excluded_patterns() -> list[str]:
    """Return `MANUAL_PACKAGES`, and the patterns that the owner excludes from unattended-upgrades."""
    dump = ("apt-config", "dump", "--no-empty", "--format=%v%n")
    return [*MANUAL_PACKAGES, *await run_apt(*dump, "Unattended-Upgrade::Package-Blacklist")]


async def run_apt(*command: str) -> list[str]:
    """Run one of apt's programs at a low priority. Return the lines of its output, or raise AptError."""
    # Without these files, apt builds its cache in memory.
    options = ("--option=Dir::Cache::pkgcache=", "--option=Dir::Cache::srcpkgcache=")
    result = await run_program(*BACKGROUND, "nice", *command, *options, env=helper_environment())
    if result.exit_code:
        details = result.stderr.decode(errors="replace").strip()
        raise AptError(f"apt exited with code {result.exit_code}: {details}")
    return result.stdout.decode(errors="replace").splitlines()


def needs_reboot(files: SystemFiles) -> bool | None:
    """Return whether an installed update takes effect only after a reboot, or None without dpkg.

    Debian's kernel packages create /run/reboot-required only through a hook of unattended-upgrades, so this
    function also searches for a newer kernel. Raspberry Pi OS installs several flavors side by side.
    """
    if not files.exists(DPKG_STATUS):
        return None
    running_flavor, running_version = _parse_kernel(files.text("/proc/sys/kernel/osrelease"))
    installed = (_parse_kernel(each.name.removeprefix("vmlinuz-")) for each in files.glob("/boot/vmlinuz-*"))
    return files.exists("/run/reboot-required") or any(
        flavor == running_flavor and version > running_version for flavor, version in installed
    )


def _parse_kernel(release: str) -> tuple[str, list[int]]:
    """Split a release such as `6.1.0-18-arm64` or `6.1.0-rpi7-rpi-v8` into its flavor and its numbers."""
    version, *flavor = re.split(r"-(?!\d|rpi\d)", release, maxsplit=1)
    return "".join(flavor), [int(each) for each in re.findall(r"\d+", version)]
