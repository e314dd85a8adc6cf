"""Read the memory, CPU time, disk writes and network traffic of edgekube on a board."""

import re
from dataclasses import dataclass

SECTOR_BYTES = 512
TICKS_PER_SECOND = 100
# These are the sizes of the IP header and of a TCP header with timestamps.
IPV4_HEADER_BYTES = 52
IPV6_HEADER_BYTES = 72

# A process of edgekube belongs to one of its systemd units, or is the conmon of a container.
SCRIPT = """
sync
echo "uptime $(cat /proc/uptime)"
[ -z "$disk" ] || echo "disk $(cat /sys/block/$disk/stat)"
for process in /proc/[0-9]*; do
    if grep -qs edgekube-server.service $process/cgroup; then part=server
    elif grep -qs edgekube.slice $process/cgroup || grep -qsx conmon $process/comm; then part=node
    else continue; fi
    stat=$(cat $process/stat) || continue
    echo "process $part $(grep -s ^Pss: $process/smaps_rollup || echo Pss: 0 kB) $stat"
done
agent=$(systemctl show --value -p MainPID edgekube-agent || true)
echo "agent $agent"
echo "server $(systemctl show --value -p MainPID edgekube-server || true)"
ss -tinpOH state established | sed -n "/pid=$agent,/s/^/connection /p"
"""


@dataclass(frozen=True)
class Usage:
    """The counters of a board at one moment.

    Attributes:
        memory_kib: The proportional set size (PSS) of the `node` and, if the board is one, of the `server`.
        cpu_seconds: The CPU time of the same parts, including that of child processes that have exited.
        network_bytes: The bytes of each of the agent's connections, in both directions and with headers.
        main_pids: The process IDs of the `agent` and the `server`, if their services run.
    """

    uptime_seconds: float
    disk_bytes: int
    memory_kib: dict[str, int]
    cpu_seconds: dict[str, float]
    network_bytes: dict[str, int]
    main_pids: dict[str, str]


def parse(output: str) -> Usage:
    """Interpret the output of `SCRIPT`."""
    memory_kib = {}
    cpu_seconds = {}
    for part, kib, stat in re.findall(r"^process (\w+) Pss: +(\d+) kB .*\) (.*)", output, re.MULTILINE):
        memory_kib[part] = memory_kib.get(part, 0) + int(kib)
        # These fields are utime, stime, cutime and cstime. See proc_pid_stat(5).
        ticks = sum(map(int, stat.split()[11:15]))
        cpu_seconds[part] = cpu_seconds.get(part, 0) + ticks / TICKS_PER_SECOND
    main_pids = dict(re.findall(r"^(agent|server) ([1-9]\d*)", output, re.MULTILINE))
    if "agent" not in main_pids:
        # Without the agent's service, these sums would cover only conmon.
        memory_kib.pop("node", None)
        cpu_seconds.pop("node", None)
    network_bytes = {}
    for address, counters in re.findall(r"^connection \d+ +\d+ +(\S+) (.*)", output, re.MULTILINE):
        payload = sum(map(int, re.findall(r"\bbytes_(?:sent|received):(\d+)", counters)))
        packets = sum(map(int, re.findall(r"\bsegs_(?:out|in):(\d+)", counters)))
        network_bytes[address] = payload + packets * (
            IPV4_HEADER_BYTES if "." in address else IPV6_HEADER_BYTES
        )
    disk = re.search(r"^disk (.*)", output, re.MULTILINE)
    return Usage(
        uptime_seconds=float(re.search(r"^uptime (\S+)", output, re.MULTILINE)[1]),
        disk_bytes=int(disk[1].split()[6]) * SECTOR_BYTES if disk else 0,
        memory_kib=memory_kib,
        cpu_seconds=cpu_seconds,
        network_bytes=network_bytes,
        main_pids=main_pids,
    )
