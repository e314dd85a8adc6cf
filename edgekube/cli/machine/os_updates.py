"""Selects the packages that `upgrade.sh` installs as security updates.

With the argument `configure`, this program prints the selection in the format of apt.conf(5). With `verify`,
it fails if a selected package is still pending.
"""

import asyncio
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from edgekube.host.board.system_files import SystemFiles
from edgekube.host.service.os_updates import (
    DPKG_STATUS,
    AptError,
    excluded_patterns,
    find_pending,
    read_package_state,
    run_apt,
)


async def configure(files: SystemFiles) -> None:
    """Print the lists of packages for unattended-upgrades."""
    pending = await find_pending(files, read_package_state(files))
    names = await _with_dependencies(files, pending.automatic)
    patterns = [name.replace("+", "[+]").replace(".", "[.]") + "$" for name in names]
    # An empty list would allow all packages.
    _print_list("Package-Whitelist", patterns or ["$"])
    _print_list("Package-Blacklist", await excluded_patterns())


async def verify(files: SystemFiles) -> None:
    """Raise AptError if unattended-upgrades has skipped packages, which it reports as a success."""
    pending = await find_pending(files, read_package_state(files))
    if pending.automatic:
        raise AptError(
            f"{len(pending.automatic)} packages were skipped. Upgrade them with apt, or exclude them with "
            f"apt-mark hold: {' '.join(pending.automatic[:10])}"
        )
    if pending.manual:
        print("These packages need a manual update:", *pending.manual)


async def _with_dependencies(files: SystemFiles, names: Sequence[str]) -> list[str]:
    """Add the packages that the new versions require, which a strict list must contain too."""
    found = set(names)
    root = (f"--option=Dir={files.root}", f"--option=Dir::State::status={files.path(DPKG_STATUS)}")
    # After a conflict, the other updates are still installed, and `verify` reports the rest.
    with suppress(AptError):
        lines = await run_apt("apt-get", "install", "--simulate", "--no-install-recommends", *root, *names)
        found.update(line.split()[1].partition(":")[0] for line in lines if line.startswith("Inst "))
    return sorted(found)


def _print_list(name: str, patterns: Iterable[str]) -> None:
    for pattern in patterns:
        print(f'Unattended-Upgrade::{name}:: "{pattern}";')


if __name__ == "__main__":
    action = {"configure": configure, "verify": verify}[sys.argv[1]]
    try:
        asyncio.run(action(SystemFiles(Path("/"))))
    except AptError as error:
        sys.exit(f"error: {error}")
