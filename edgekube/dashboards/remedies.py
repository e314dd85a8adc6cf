"""The table of problems and their remedies: kubectl, Home Assistant and the web page all show these words."""

from collections.abc import Mapping
from dataclasses import dataclass

from edgekube.api.kinds.edgekube_v1 import BoardProblem, Health


@dataclass(frozen=True, slots=True)
class Remedy:
    """The fields of a BoardProblem that its type decides; `{name}`, `{type}` and `{supply}` are filled in."""

    severity: Health
    part: str
    summary: str
    singular: str
    plural: str
    remedy: str = ""
    command: str = ""


DOCTOR = "sudo edgekube doctor"
DRAIN = "kubectl drain {name} --ignore-daemonsets"
PODS = "kubectl get pods -A --field-selector spec.nodeName={name}"

STATES: Mapping[str, Remedy] = {
    "Offline": Remedy(
        "Critical", "power", "Down", "is down", "boards are down",
        "Check plug, cable and network: it needs {supply}. Then unplug it for ten seconds.",
    ),
    "NoLink": Remedy("Autonomous", "net", "On its own", "has no link", "boards have no link"),
    "CutOff": Remedy(
        "Autonomous", "net", "Cut off", "is cut off", "boards are cut off",
        "Have power and router there checked. Boards that have power go on by themselves.",
    ),
    "Stopped": Remedy(
        "Critical", "", "Stopped", "was stopped", "boards were stopped",
        "Switch it on if it is off. Else start the agent, on the board:", "sudo systemctl start edgekube-agent",
    ),
    "NotReady": Remedy(
        "Critical", "", "Not ready", "cannot run pods", "boards cannot run pods", "Find the cause, on the board:", DOCTOR,
    ),
    "Joining": Remedy(
        "Warning", "net", "Joining", "has not reported yet", "boards have not reported yet",
        "If this lasts over a minute, find the cause on the board:", DOCTOR,
    ),
}  # fmt: skip
"""What the server finds of a board that is not Ready."""

CONDITIONS: Mapping[str, Remedy] = {
    "DiskPressure": Remedy(
        "Critical", "card", "Disk full", "has a full disk", "boards have a full disk",
        "See what fills it, on the board:", "sudo du -xhd3 /var | sort -h | tail",
    ),
    "MemoryPressure": Remedy(
        "Critical", "chip", "Memory full", "is out of memory", "boards are out of memory",
        "See which pods take most, then limit or move them:", "kubectl top pods -A --sort-by memory",
    ),
    "PIDPressure": Remedy(
        "Critical", "chip", "Too many processes", "has too many processes", "boards have too many processes",
        "Restart the pod that starts them. It is one of these:", PODS,
    ),
    "NetworkUnavailable": Remedy(
        "Critical", "net", "No pod network", "cannot reach other boards", "boards cannot reach others",
        "Find the cause, on the board:", DOCTOR,
    ),
    "UnderVoltage": Remedy(
        "Warning", "power", "Too little power", "gets too little power", "boards get too little power",
        "Change the power supply or its cable: it needs {supply}.",
    ),
    "Throttled": Remedy(
        "Warning", "chip", "Slowed down", "is slowed down", "boards are slowed down",
        "If it is hot, give it air. Else change the power supply: it needs {supply}.",
    ),
    "HighTemperature": Remedy(
        "Warning", "chip", "Too hot", "is too hot", "boards are too hot",
        "Give it air: open the case, clean the fan, or move it away from the heat.",
    ),
    "FlashWorn": Remedy(
        "Warning", "card", "Worn card", "has a worn memory card", "memory cards are worn",
        "Move its pods away, then put in a new card. The board asks to join again.", DRAIN,
    ),
    "ReadonlyFilesystem": Remedy(
        "Critical", "card", "Disk read-only", "cannot write to its disk", "boards cannot write to their disks",
        "Move its pods away and reboot it. If that happens again, put in a new card.", DRAIN,
    ),
    "DiskErrors": Remedy(
        "Warning", "card", "Disk errors", "has a failing disk", "boards have a failing disk",
        "Save its volumes, move its pods away, then put in a new card or disk.", DRAIN,
    ),
    "SlowDisk": Remedy(
        "Warning", "card", "Slow disk", "has a slow disk", "boards have a slow disk",
        "Use a card of class A2 or an SSD, or move pods that write much to another board.",
    ),
    "WatchdogInactive": Remedy(
        "Warning", "card", "No watchdog", "is not reset if it hangs", "boards are not reset if they hang",
        "Arm its watchdog, on the board:", "sudo edgekube board prepare",
    ),
    "OverBudget": Remedy(
        "Warning", "net", "Over budget", "has spent today's budget", "boards have spent today's budget",
        "Wait for midnight or raise the budget. See what it has spent:", "edgekube top boards {name}",
    ),
    "WeakWifi": Remedy(
        "Warning", "net", "Weak Wi-Fi", "has weak Wi-Fi", "boards have weak Wi-Fi",
        "Move it nearer to the access point, take it out of a metal case, or use a cable.",
    ),
    "ClockUnsynchronized": Remedy(
        "Warning", "net", "No time server", "reaches no time server", "boards reach no time server",
        "Let UDP port 123 through the router there, or name a time server it can reach in /etc/systemd/timesyncd.conf.",
    ),
    "MemoryCgroupMissing": Remedy(
        "Warning", "card", "No memory limits", "ignores memory limits", "boards ignore memory limits",
        "Switch them on, on the board, then reboot it:", f"{DOCTOR} --fix",
    ),
}  # fmt: skip
"""Node conditions that are a problem while True."""

OTHER_CONDITION = Remedy(
    "Warning", "", "{type}", "reports {type}", "boards report {type}", "See its events:", "kubectl describe node {name}"
)  # fmt: skip
"""For conditions of other programs, e.g. node-problem-detector's."""

SUPPLIES = {
    "Raspberry Pi 5": "5.1 V and 5 A",
    "Raspberry Pi 4": "5.1 V and 3 A",
    "Raspberry Pi": "5.1 V and 2.5 A",
}
"""By the beginning of the model, the first that fits (Raspberry Pi documentation, "Power supply")."""


def describe(kind: str, remedy: Remedy, *, name: str, model: str, since: str, message: str) -> BoardProblem:
    """Return a problem of the board `name`. Commands get nothing but that name: people paste them."""
    supply = next(
        (text for start, text in SUPPLIES.items() if model.startswith(start)),
        "the supply that its maker names",
    )
    return BoardProblem(
        type=kind, severity=remedy.severity, since=since, part=remedy.part, message=message,
        summary=remedy.summary.format(type=kind), singular=remedy.singular.format(type=kind),
        plural=remedy.plural.format(type=kind), remedy=remedy.remedy.format(supply=supply),
        command=remedy.command.format(name=name),
    )  # fmt: skip
