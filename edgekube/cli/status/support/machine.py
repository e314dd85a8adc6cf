"""Add this machine's versions, board, settings, network and logs to a support bundle.

Nothing here needs a running agent or server.
"""

import os
import re
import subprocess
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from edgekube.cli.status.support.bundle import SupportBundle
from edgekube.config import saved_options
from edgekube.host.board.system_files import SystemFiles
from edgekube.install import settings
from edgekube.lib.errors import EdgekubeError

COMMAND_TIMEOUT_SECONDS = 20.0
MAX_LOG_BYTES = 128 << 10
FILES: Mapping[str, str] = {
    "/proc/device-tree/model": "",
    "/etc/os-release": "PRETTY_NAME=",
    "/proc/sys/kernel/hostname": "",
    "/proc/sys/kernel/osrelease": "",
    "/proc/cpuinfo": "Revision",
    "/proc/uptime": "",
    "/proc/loadavg": "",
    "/proc/meminfo": "Mem|Swap",
    "/proc/pressure/*": "",
    "/sys/fs/cgroup/cgroup.controllers": "",
    "/sys/class/thermal/thermal_zone*/temp": "",
    "/sys/devices/platform/soc*/soc*:firmware/get_throttled": "",
    "/sys/class/watchdog/*/state": "",
    "/proc/net/wireless": "",
    "/etc/resolv.conf": "nameserver|search|options",
}
"""The files that are included verbatim, and a pattern for the beginning of the included lines."""
COMMANDS = (
    "dpkg-query --show edgekube podman crun conmon mosquitto nftables systemd network-manager apparmor",
    "getconf PAGESIZE",
    "uname -m",
    "lsblk --output NAME,SIZE,TYPE,FSTYPE,RO,TRAN",
    "df --local --human-readable --output=fstype,size,used,pcent,ipcent,target -x tmpfs -x overlay",
    "timedatectl show --property=NTPSynchronized",
    "systemctl list-units --all --plain --no-legend edgekube-* NetworkManager.* systemd-networkd.*",
    "ip -brief address",
    "ip -4 route show table all",
    "ip -6 route",
    "ip rule",
    "nft list tables",
    "ss --listening --numeric --tcp --udp",
    "nmcli --fields DEVICE,TYPE,STATE device",
)
"""The commands whose output is included verbatim."""
JOURNAL = "journalctl --quiet --no-pager --no-hostname --output=short-iso"
LOG_COMMANDS = (
    f"{JOURNAL} --lines=500 --unit=edgekube-agent",
    f"{JOURNAL} --lines=500 --unit=edgekube-server",
    f"{JOURNAL} --lines=200 --unit=edgekube-* --priority=notice",
    f"{JOURNAL} --lines=200 --dmesg --priority=warning",
)
LOG_FILES = ("logs/*.log", "server/mosquitto/mosquitto.log")
"""The logs below the data directory. A cluster without systemd writes to the first."""
DEVICE_FOLDERS = ("/sys/class/block", "/sys/class/mmc_host", "/sys/class/net")


def output_of(command: str) -> str:
    """Return a command's output, even if it is incomplete. Raise an error if there is none."""
    result = subprocess.run(  # noqa: S603 - only the commands of this module
        command.split(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        errors="replace",
        env={"PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin", "LC_ALL": "C"},
        timeout=COMMAND_TIMEOUT_SECONDS,
        check=False,
    )
    if result.returncode and not result.stdout:
        raise EdgekubeError(result.stderr)
    return result.stdout


def add_machine(
    bundle: SupportBundle, files: SystemFiles, *, data_dir: Path, run: Callable[[str], str] = output_of
) -> None:
    """Add the sections about a machine. `run` returns the output of a command on it."""
    bundle.allow(each.name for folder in DEVICE_FOLDERS for each in files.glob(f"{folder}/*"))
    bundle.add("Board and operating system", partial(_facts, files), is_verbatim=True)
    bundle.add("Kernel command line", partial(files.text, "/proc/cmdline"))
    bundle.add("Settings", partial(_settings, files))
    bundle.add("Options of `edgekube up`", partial(files.text, str(data_dir / saved_options.FILE)))
    bundle.add("Names of the services' environment variables", partial(_variable_names, files))
    for command in COMMANDS:
        bundle.add(command, partial(run, command), is_verbatim=True)
    for command in LOG_COMMANDS:
        bundle.add(command, partial(run, command))
    for pattern in LOG_FILES:
        for file in files.glob(str(data_dir / pattern)):
            bundle.add(file.name, partial(_tail, file))


def _facts(files: SystemFiles) -> str:
    return "\n".join(
        f"{name}: {line}"
        for pattern, start in FILES.items()
        for name in (f"/{file.relative_to(files.root)}" for file in files.glob(pattern))
        for line in files.text(name).splitlines()
        if re.match(start, line)
    )


def _settings(files: SystemFiles) -> str:
    loaded = settings.load(files.root)
    values = {"role": loaded.role, **loaded.values}
    return "\n".join(f"{key} = {settings.as_text(value)}" for key, value in values.items())


def _variable_names(files: SystemFiles) -> str:
    return "\n".join(re.findall(r"^(\w+)=", files.text("/etc/default/edgekube"), re.MULTILINE))


def _tail(file: Path) -> str:
    with file.open("rb") as log:
        if log.seek(max(0, log.seek(0, os.SEEK_END) - MAX_LOG_BYTES)):
            log.readline()  # The filter needs the beginning of a line to recognize a credential.
        return log.read(MAX_LOG_BYTES).decode(errors="replace")
