"""The problems of nodes and workloads, and their remedies. `edgekube status` and all dashboards show this text."""

from collections.abc import Mapping
from dataclasses import dataclass

from edgekube.api.kinds.edgekube_v1 import BoardProblem, Health


@dataclass(frozen=True, slots=True)
class Remedy:
    """The text for one type of BoardProblem. `describe` fills in `{name}`, `{type}`, `{supply}` and `{rating}`."""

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
        "Critical",
        "power",
        "Down",
        "is down",
        "boards are down",
        "Check its network connection and its power supply{rating}. If both are fine, restart it.",
    ),
    "NoLink": Remedy("Autonomous", "net", "On its own", "has no link", "boards have no link"),
    "CutOff": Remedy(
        "Autonomous",
        "net",
        "Cut off",
        "is cut off",
        "boards are cut off",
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
        "Find the cause, on the board:",
        DOCTOR,
    ),
    "Joining": Remedy(
        "Warning",
        "net",
        "Joining",
        "has not reported yet",
        "boards have not reported yet",
        "If this lasts over a minute, find the cause on the board:",
        DOCTOR,
    ),
}
"""What the server finds of a board that is not Ready."""

CONDITIONS: Mapping[str, Remedy] = {
    "DiskPressure": Remedy(
        "Critical",
        "card",
        "Disk full",
        "has a full disk",
        "boards have a full disk",
        "See what fills it, on the board:",
        "sudo du -xhd3 /var | sort -h | tail",
    ),
    "MemoryPressure": Remedy(
        "Critical",
        "chip",
        "Memory full",
        "is out of memory",
        "boards are out of memory",
        "See which pods take most, then limit or move them:",
        "kubectl top pods -A --sort-by memory",
    ),
    "PIDPressure": Remedy(
        "Critical",
        "chip",
        "Too many processes",
        "has too many processes",
        "boards have too many processes",
        "Restart the pod that starts them. It is one of these:",
        PODS,
    ),
    "NetworkUnavailable": Remedy(
        "Critical",
        "net",
        "No pod network",
        "cannot reach other boards",
        "boards cannot reach others",
        "Find the cause, on the board:",
        DOCTOR,
    ),
    "UnderVoltage": Remedy(
        "Warning",
        "power",
        "Too little power",
        "gets too little power",
        "boards get too little power",
        "Change the power supply or its cable: it needs {supply}.",
    ),
    "Throttled": Remedy(
        "Warning",
        "chip",
        "Slowed down",
        "is slowed down",
        "boards are slowed down",
        "If it is hot, give it air. Else change the power supply: it needs {supply}.",
    ),
    "HighTemperature": Remedy(
        "Warning",
        "chip",
        "Too hot",
        "is too hot",
        "boards are too hot",
        "Give it air: open the case, clean the fan, or move it away from the heat.",
    ),
    "FlashWorn": Remedy(
        "Warning",
        "card",
        "Worn card",
        "has a worn memory card",
        "memory cards are worn",
        "Move its pods away, then put in a new card. The board asks to join again.",
        DRAIN,
    ),
    "ReadonlyFilesystem": Remedy(
        "Critical",
        "card",
        "Disk read-only",
        "cannot write to its disk",
        "boards cannot write to their disks",
        "Move its pods away and reboot it. If that happens again, put in a new card.",
        DRAIN,
    ),
    "DiskErrors": Remedy(
        "Warning",
        "card",
        "Disk errors",
        "has a failing disk",
        "boards have a failing disk",
        "Save its volumes, move its pods away, then put in a new card or disk.",
        DRAIN,
    ),
    "SlowDisk": Remedy(
        "Warning",
        "card",
        "Slow disk",
        "has a slow disk",
        "boards have a slow disk",
        "Use a card of class A2 or an SSD, or move pods that write much to another board.",
    ),
    "WatchdogInactive": Remedy(
        "Warning",
        "card",
        "No watchdog",
        "is not reset if it hangs",
        "boards are not reset if they hang",
        "Arm its watchdog, on the board:",
        "sudo edgekube board prepare",
    ),
    "OverBudget": Remedy(
        "Warning",
        "net",
        "Over budget",
        "has spent today's budget",
        "boards have spent today's budget",
        "Wait for midnight or raise the budget. See what it has spent:",
        "edgekube top boards {name}",
    ),
    "WeakWifi": Remedy(
        "Warning",
        "net",
        "Weak Wi-Fi",
        "has weak Wi-Fi",
        "boards have weak Wi-Fi",
        "Move it nearer to the access point, take it out of a metal case, or use a cable.",
    ),
    "ClockUnsynchronized": Remedy(
        "Warning",
        "net",
        "No time server",
        "reaches no time server",
        "boards reach no time server",
        "Let UDP port 123 through the router there, or name a time server it can reach in /etc/systemd/timesyncd.conf.",
    ),
    "MemoryCgroupMissing": Remedy(
        "Warning",
        "card",
        "No memory limits",
        "ignores memory limits",
        "boards ignore memory limits",
        "Switch them on, on the board, then reboot it:",
        f"{DOCTOR} --fix",
    ),
}
"""Node conditions that are a problem while True."""

OTHER_CONDITION = Remedy(
    "Warning",
    "",
    "{type}",
    "reports {type}",
    "boards report {type}",
    "See its events:",
    "kubectl describe node {name}",
)
"""For conditions of other programs, e.g. node-problem-detector's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadRemedy:
    """
    The text for one type of WorkloadProblem.

    Attributes:
        summary: The words that follow the workload's name.
        remedy: What to do. The last sentence introduces the command.
        arguments: The arguments of kubectl. `{target}` is the failing pod as pod/NAME, or the workload if there is no
            such pod. `{container}` and `{claim}` are names.
    """

    summary: str
    remedy: str
    arguments: str = "describe {target}"


WORKLOADS: Mapping[str, WorkloadRemedy] = {
    "NodeNotReady": WorkloadRemedy(
        summary="has pods on a node that is not ready",
        remedy="Bring the node back online. List the pods and their nodes:",
        arguments="get pods -o wide",
    ),
    "ImagePullFailed": WorkloadRemedy(
        summary="cannot pull its image",
        remedy="Check the image's name, its pull Secret and the node's access to the registry. Show the pod's events:",
    ),
    "CrashLoopBackOff": WorkloadRemedy(
        summary="keeps restarting",
        remedy="Read the log of the run that failed:",
        arguments="logs {target} -c {container} --previous",
    ),
    "OOMKilled": WorkloadRemedy(
        summary="runs out of memory",
        remedy="Raise the container's memory limit, or reduce its memory use. Show its current limits:",
    ),
    "SecretMissing": WorkloadRemedy(
        summary="needs a missing Secret",
        remedy="Create the Secret, or correct its name in the pod's spec. List the existing Secrets:",
        arguments="get secrets",
    ),
    "ConfigMapMissing": WorkloadRemedy(
        summary="needs a missing ConfigMap",
        remedy="Create the ConfigMap, or correct its name in the pod's spec. List the existing ConfigMaps:",
        arguments="get configmaps",
    ),
    "StartFailed": WorkloadRemedy(
        summary="cannot start a container",
        remedy="Correct the container's command, environment or security context. Show the pod's events:",
    ),
    "ProbeFailed": WorkloadRemedy(
        summary="fails a probe",
        remedy="Check the application, and the probe's port, path and timing. Show the pod's probes and events:",
    ),
    "Unschedulable": WorkloadRemedy(
        summary="fits on no node",
        remedy="Lower the pod's requests, relax its node selection, or add a node. Show what the pod requires:",
    ),
    "ClaimMissing": WorkloadRemedy(
        summary="needs a missing volume claim",
        remedy="Create the claim, or correct its name in the pod's spec. List the existing claims:",
        arguments="get persistentvolumeclaims",
    ),
    "ClaimUnbound": WorkloadRemedy(
        summary="is waiting for a volume",
        remedy="Check the claim's storage class, size and access modes. Show the claim's events:",
        arguments="describe persistentvolumeclaim/{claim}",
    ),
    "QuotaExceeded": WorkloadRemedy(
        summary="is blocked by a quota",
        remedy="Raise the quota, or adjust the pod's requests and limits. Show how much of the quota is used:",
        arguments="describe resourcequotas",
    ),
    "FailedCreate": WorkloadRemedy(
        summary="cannot create its pods",
        remedy="Correct the pod template, or create the object that it refers to. Show the details:",
    ),
    "RolloutStalled": WorkloadRemedy(
        summary="has a stalled rollout",
        remedy="Correct the new pod template, or go back to the previous one. Show what the rollout is waiting for:",
    ),
    "NotReady": WorkloadRemedy(summary="does not become ready", remedy="Show what the pod is waiting for:"),
    "Failed": WorkloadRemedy(
        summary="has failed",
        remedy="Delete it after you have fixed the cause. Read the log of the container that failed:",
        arguments="logs {target} -c {container}",
    ),
    "Terminated": WorkloadRemedy(
        summary="has failed",
        remedy="Delete it after you have fixed the cause. Show its events:",
    ),
}
"""The remedies by the type of the WorkloadProblem."""

SUPPLIES = {
    "Raspberry Pi 5": "5.1 V and 5 A",
    "Raspberry Pi 4": "5.1 V and 3 A",
    "Raspberry Pi": "5.1 V and 2.5 A",
}
"""By the beginning of the model, the first that fits (Raspberry Pi documentation, "Power supply")."""


def describe(kind: str, remedy: Remedy, *, name: str, model: str, since: str, message: str) -> BoardProblem:
    """Return a problem of the node `name`. People paste the command, so it contains no other text from the node."""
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
    )
