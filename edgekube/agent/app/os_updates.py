"""Report the machine's pending security updates, and whether it needs a reboot.

The agent uses the package lists that the machine already has. It never downloads them, because that would
spend the data and flash budgets of an idle node.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import NamedTuple

import msgspec

from edgekube.api.edge.os_updates import OS_UPDATES_ANNOTATION, OsUpdates
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.process.expendable import BACKGROUND
from edgekube.lib.process.heavy_jobs import heavy_job
from edgekube.lib.process.helper_users import helper_environment
from edgekube.lib.process.programs import run_program
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

POLL_SECONDS = 60.0
RETRY_SECONDS = 3600.0
JOB_SECONDS = 300.0
"""The limit for the wait for other heavy jobs, and also for the run of apt."""
DPKG_STATUS = "/var/lib/dpkg/status"
RELEASE_HEADER_BYTES = 2048


class PackageState(NamedTuple):
    """The inputs of the count. While they stay equal, so does the count."""

    lists: tuple[tuple[str, int], ...]
    """The path and the modification time of each `Packages` file from a security archive."""
    lists_time: int
    """The Unix time at which the oldest of them was published. It does not depend on the board's clock."""
    status_modified_ns: int


async def keep_annotating(
    files: SystemFiles, annotate: Callable[[str, str], None], *, wait_for_apps: Callable[[], Awaitable[None]]
) -> None:
    """Keep the Node's annotation up to date. Return at once if the node has no operating system of its own.

    That is the case in the lab and in containers, whose first process is not systemd.
    """
    if files.text("/proc/1/comm") != "systemd":
        return
    await wait_for_apps()
    clock = asyncio.get_running_loop().time
    counted = None
    count = None
    retry_at = 0.0
    while True:
        state = await asyncio.to_thread(read_package_state, files)
        if state != counted or (count is None and clock() >= retry_at):
            count = await count_updates(files, state)
            counted = state
            retry_at = clock() + RETRY_SECONDS
        reboot_required = await asyncio.to_thread(needs_reboot, files)
        report = OsUpdates(count=count, lists_time=state.lists_time, reboot_required=reboot_required)
        annotate(OS_UPDATES_ANNOTATION, msgspec.json.encode(report).decode())
        await asyncio.sleep(POLL_SECONDS)


def read_package_state(files: SystemFiles) -> PackageState:
    """Find the lists that apt has downloaded from security archives."""
    paths = files.glob("/var/lib/apt/lists/*")
    lists: list[tuple[str, int]] = []
    times = []
    for release in (each for each in paths if each.name.endswith("Release")):
        with suppress(OSError, ValueError, OverflowError), release.open("rb") as file:
            header = file.read(RELEASE_HEADER_BYTES).decode(errors="replace")
            if not re.search(r"(?im)^(Label|Suite): .*-security$", header):
                continue
            prefix = release.name.removesuffix("Release").removesuffix("In")
            name = re.escape(prefix) + r".*Packages(\.[a-z0-9]+)?"
            lists += [(str(each), each.stat().st_mtime_ns) for each in paths if re.fullmatch(name, each.name)]
            date = parsedate_tz(header.partition("\nDate: ")[2].partition("\n")[0])
            times.append(mktime_tz(date) if date else 0)
    return PackageState(tuple(lists), min(times, default=0), files.modified_ns(DPKG_STATUS))


async def count_updates(files: SystemFiles, state: PackageState) -> int | None:
    """Return the number of packages that have a newer version in the security lists, or None if unknown.

    apt reads only those lists. That saves most of its memory, and a still newer version from a point release
    cannot hide a security update.
    """
    if not state.lists or not state.status_modified_ns:
        return None
    settings = {
        "Dir::State::status": files.path(DPKG_STATUS),
        "Dir::Etc::sourcelist": "/dev/null",
        "Dir::Etc::sourceparts": "/dev/null",
        # Lists from --with-source belong to no release, so the owner's preferences would misjudge them.
        "Dir::Etc::preferences": "/dev/null",
        "Dir::Etc::preferencesparts": "/dev/null",
        "APT::Default-Release": "",
        # Without these files, apt builds its cache in memory.
        "Dir::Cache::pkgcache": "",
        "Dir::Cache::srcpkgcache": "",
    }
    command = ["apt", "list", "--upgradable", "--quiet=2"]
    command += (f"--option={name}={value}" for name, value in settings.items())
    command += (f"--with-source={path}" for path, _ in state.lists)
    try:
        async with heavy_job(wait_seconds=JOB_SECONDS), time_limit(JOB_SECONDS):
            result = await run_program(*BACKGROUND, "nice", *command, env=helper_environment())
    except OSError as error:
        log.warning("cannot count the security updates: %r", error)
        return None
    if result.exit_code:
        log.warning(
            "cannot count the security updates: apt exited with code %d: %s",
            result.exit_code,
            result.stderr.decode(errors="replace").strip(),
        )
        return None
    return len(result.stdout.splitlines())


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
