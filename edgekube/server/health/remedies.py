"""Define the problems of nodes, and their remedies.

`edgekube status` and all dashboards show this text.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from edgekube.api.edge.budgets import DATA_BUDGET, FLASH_BUDGET
from edgekube.api.kinds.edgekube_v1 import BoardProblem, Health
from edgekube.lib.debian_packages import TESTED_PODMAN_VERSIONS
from edgekube.lib.problems.catalog import section_of


@dataclass(frozen=True, slots=True)
class Remedy:
    """The text templates that describe one type of node problem and how to fix it.

    `describe` fills in the placeholders `{name}` (the node), `{type}` (the problem), and `{supply}` and
    `{rating}` (the power supply).
    """

    severity: Health
    part: str
    summary: str
    singular: str
    plural: str
    remedy: str = ""
    command: str = ""


DOCTOR = "sudo edgekube doctor"
STATUS = "sudo edgekube status"
DRAIN = "kubectl drain {name} --ignore-daemonsets"
PODS = "kubectl get pods -A --field-selector spec.nodeName={name}"

STATES: Mapping[str, Remedy] = {
    "Offline": Remedy(
        "Critical",
        "power",
        "Offline",
        "is offline",
        "boards are offline",
        "Check its network connection and its power supply{rating}. If both are fine, restart it.",
    ),
    "ExpectedOffline": Remedy(
        "Autonomous", "net", "Offline as expected", "is offline as expected", "boards are offline as expected"
    ),
    "ZoneOffline": Remedy(
        "Autonomous",
        "net",
        "Site offline",
        "is unreachable",
        "boards are unreachable",
        "Check the power and the router at the site. Nodes that have power keep running their pods.",
    ),
    "Stopped": Remedy(
        "Critical",
        "",
        "Stopped",
        "was stopped",
        "boards were stopped",
        "Turn it on if it is off. Otherwise, start the agent on the node:",
        "sudo systemctl start edgekube-agent",
    ),
    "NotReady": Remedy(
        "Critical",
        "",
        "Not ready",
        "cannot run pods",
        "boards cannot run pods",
        "Run this command on the node to find the cause:",
        DOCTOR,
    ),
    "Joining": Remedy(
        "Warning",
        "net",
        "Joining",
        "has not reported yet",
        "boards have not reported yet",
        "If this takes more than a minute, run this command on the node to find the cause:",
        DOCTOR,
    ),
}
"""The remedies for nodes that are not Ready, by problem type."""

CONDITIONS: Mapping[str, Remedy] = {
    "DiskPressure": Remedy(
        "Critical",
        "card",
        "Disk full",
        "has a full disk",
        "boards have a full disk",
        "Run this command on the node to find the largest directories:",
        "sudo du -xhd3 /var | sort -h | tail",
    ),
    "MemoryPressure": Remedy(
        "Critical",
        "chip",
        "Memory full",
        "is out of memory",
        "boards are out of memory",
        "Limit or move the pods that use the most memory. List the pods by memory use:",
        "kubectl top pods -A --sort-by memory",
    ),
    "PIDPressure": Remedy(
        "Critical",
        "chip",
        "Too many processes",
        "has too many processes",
        "boards have too many processes",
        "Restart the pod that creates the processes. List the pods on the node:",
        PODS,
    ),
    "NetworkUnavailable": Remedy(
        "Critical",
        "net",
        "No pod network",
        "cannot reach other boards",
        "boards cannot reach other boards",
        "Run this command on the node to find the cause:",
        DOCTOR,
    ),
    "UnderVoltage": Remedy(
        "Warning",
        "power",
        "Low voltage",
        "has a low supply voltage",
        "boards have a low supply voltage",
        "Replace the power supply or its cable. The board needs {supply}.",
    ),
    "Throttled": Remedy(
        "Warning",
        "chip",
        "CPU throttled",
        "has a throttled CPU",
        "boards have a throttled CPU",
        (
            "If the board is hot, improve its cooling. Otherwise, replace the power supply. The "
            "board needs {supply}."
        ),
    ),
    "HighTemperature": Remedy(
        "Warning",
        "chip",
        "Too hot",
        "is too hot",
        "boards are too hot",
        "Improve the cooling: open the case, clean the fan, or move the board away from heat sources.",
    ),
    "FlashWorn": Remedy(
        "Warning",
        "card",
        "Worn SD card",
        "has a worn SD card",
        "boards have a worn SD card",
        "Replace the SD card. The board then requests to join again. Drain the node first:",
        DRAIN,
    ),
    "ReadonlyFilesystem": Remedy(
        "Critical",
        "card",
        "Disk read-only",
        "cannot write to its disk",
        "boards cannot write to their disks",
        "Reboot the node, and replace the SD card if the problem returns. Drain the node first:",
        DRAIN,
    ),
    "DiskErrors": Remedy(
        "Warning",
        "card",
        "Disk errors",
        "has a failing disk",
        "boards have a failing disk",
        "Back up the node's volumes, then replace the SD card or disk. Drain the node first:",
        DRAIN,
    ),
    "SlowDisk": Remedy(
        "Warning",
        "card",
        "Slow disk",
        "has a slow disk",
        "boards have a slow disk",
        "Use a class A2 SD card or an SSD, or move write-heavy pods to another node.",
    ),
    "WatchdogInactive": Remedy(
        "Warning",
        "card",
        "No watchdog",
        "has no active watchdog",
        "boards have no active watchdog",
        (
            "Without a watchdog, the board is not reset if it hangs. Run this command on the node "
            "to enable it:"
        ),
        "sudo edgekube node prepare",
    ),
    "OverBudget": Remedy(
        "Warning",
        "net",
        "Over budget",
        "has used up today's data or disk write budget",
        "boards have used up today's data or disk write budget",
        (
            "Wait until midnight, or raise the node's daily budget for network traffic or disk "
            "writes. Show today's usage:"
        ),
        "edgekube node list {name}",
    ),
    "WeakWifi": Remedy(
        "Warning",
        "net",
        "Weak Wi-Fi",
        "has weak Wi-Fi",
        "boards have weak Wi-Fi",
        "Move the board closer to the access point, take it out of a metal case, or use Ethernet.",
    ),
    "ClockUnsynchronized": Remedy(
        "Warning",
        "net",
        "No time server",
        "cannot reach a time server",
        "boards cannot reach a time server",
        (
            "Allow UDP port 123 on the site's router, or set a reachable time server in "
            "/etc/systemd/timesyncd.conf."
        ),
    ),
    "MemoryCgroupMissing": Remedy(
        "Warning",
        "card",
        "No memory limits",
        "ignores memory limits",
        "boards ignore memory limits",
        "Run this command on the node to enable memory limits, then reboot it:",
        f"{DOCTOR} --fix",
    ),
}
"""The remedies for Node conditions that indicate a problem while their status is True."""

SPECIFIC_CAUSES: Mapping[str, Remedy] = {
    "OfflineAfterUnderVoltage": replace(
        STATES["Offline"], remedy="Replace the power supply or its cable. The board needs {supply}."
    ),
    "ShutDown": replace(
        STATES["Stopped"], remedy="Wait if the board is rebooting. Otherwise, turn it on again.", command=""
    ),
    "AgentStopped": replace(STATES["Stopped"], remedy="Run this command on the node to start the agent:"),
    "ShuttingDown": replace(
        STATES["NotReady"], remedy="Wait if the board is rebooting. Otherwise, turn it on again.", command=""
    ),
    "UnstableConnection": replace(
        STATES["NotReady"],
        part="net",
        remedy="Check the node's network cable, Wi-Fi signal or modem, because it disconnects repeatedly.",
        command="",
    ),
    "ThrottledByVoltage": replace(CONDITIONS["Throttled"], remedy=CONDITIONS["UnderVoltage"].remedy),
    "ThrottledByHeat": replace(CONDITIONS["Throttled"], remedy=CONDITIONS["HighTemperature"].remedy),
    "WornDisk": replace(
        CONDITIONS["FlashWorn"],
        summary="Worn disk",
        singular="has a worn disk",
        plural="boards have a worn disk",
        remedy="Back up the node's volumes, then move the node to a new disk. Drain the node first:",
    ),
    "ReadonlyDisk": replace(
        CONDITIONS["ReadonlyFilesystem"],
        remedy=(
            "Check the disk's connection and reboot the node. Replace the disk if the problem returns. "
            "Drain the node first:"
        ),
    ),
    "SlowOtherDisk": replace(
        CONDITIONS["SlowDisk"],
        remedy="Check the disk's connection and power, or move write-heavy pods to another node.",
    ),
    "OverDataBudget": replace(
        CONDITIONS["OverBudget"],
        remedy=f"Wait until midnight, or raise the node's annotation {DATA_BUDGET}. Show today's usage:",
    ),
    "OverFlashBudget": replace(
        CONDITIONS["OverBudget"],
        part="card",
        remedy=f"Wait until midnight, or raise the node's annotation {FLASH_BUDGET}. Show today's usage:",
    ),
}
"""The remedies that replace those above if the cause of a problem is known. The problem keeps its type."""

AGENT_PROBLEM = Remedy(
    "Critical",
    "",
    "{type}",
    "reports {type}",
    "boards report {type}",
    "Run this command on the node to see how to fix the problem:",
    STATUS,
)
"""The remedy for all problems that an agent reports. The agent's own remedy is shown only on its node."""

PODMAN_UNTESTED = Remedy(
    "Warning",
    "",
    "Untested podman",
    "runs an untested version of podman",
    "boards run an untested version of podman",
    f"Install podman {' or '.join(TESTED_PODMAN_VERSIONS)} and reboot the node, or upgrade edgekube.",
)

OTHER_CONDITION = Remedy(
    "Warning",
    "",
    "{type}",
    "reports {type}",
    "boards report {type}",
    "Show the node's conditions and events:",
    "kubectl describe node {name}",
)
"""The remedy for conditions that other programs set, such as node-problem-detector."""

SUPPLIES = {
    "Raspberry Pi 5": "5.1 V and 5 A",
    "Raspberry Pi 4": "5.1 V and 3 A",
    "Raspberry Pi": "5.1 V and 2.5 A",
}
"""The power supply ratings by model name prefix. The first match is used.

The source is the section "Power supply" of the Raspberry Pi documentation.
"""


def describe(kind: str, remedy: Remedy, *, name: str, model: str, since: str, message: str) -> BoardProblem:
    """Build the BoardProblem object that describes one problem of a node and its remedy.

    The remedy may suggest a command that users paste into a shell. For safety, the only node-specific text in
    that command is the node's name.

    Args:
        kind: The problem type, such as "DiskPressure".
        remedy: The text templates for this type.
        name: The name of the node.
        model: The board model, which determines the power supply rating.
        since: The time when the problem began, in RFC 3339 format.
        message: The details of the problem.
    """
    rating = next((text for start, text in SUPPLIES.items() if model.startswith(start)), "")
    supply = rating or "the power supply that its manufacturer specifies"
    advice = remedy.remedy.format(supply=supply, rating=f" ({rating})" if rating else "")
    return BoardProblem(
        type=kind,
        severity=remedy.severity,
        since=since,
        part=remedy.part,
        message=message,
        summary=remedy.summary.format(type=kind),
        singular=remedy.singular.format(type=kind),
        plural=remedy.plural.format(type=kind),
        remedy=advice,
        command=remedy.command.format(name=name),
        docs=section_of(kind),
    )
