"""Table printers for LocalVolumes, VolumeInventories and VolumeSummaries."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, NONE, Printer, age, columns, integer, name, since, spec
from edgekube.lib.json_types import JsonObject


def local_volume_cells(volume: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a LocalVolume, which shows the roles of its nodes."""
    desired = spec(volume)
    placements = desired.get("placements", ())
    nodes = (
        ",".join(each["node"] for each in placements if each["role"] == role) or NONE
        for role in ("Primary", "Standby", "Retired", "Deleted")
    )
    claim = f"{desired.get('claimNamespace', '')}/{desired['claimName']}" if "claimName" in desired else NONE
    return [name(volume), claim, *nodes, desired.get("epoch", 1), age(volume, now)]


def volume_summary_cells(summary: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a VolumeSummary. The columns Copy and Backup show ages."""
    copies = summary.get("copies", ())
    ages = ("current" if each.get("isCurrent") else since(each.get("time"), now) for each in copies)
    return [
        name(summary),
        summary.get("status", ""),
        summary.get("node", ""),
        f"{summary['usedBytes'] / 1e6:.1f}MB" if "usedBytes" in summary else "-",
        ",".join(each["node"] for each in copies) or NONE,
        ",".join(ages) or NONE,
        since(summary["backupTime"], now) if "backupTime" in summary else NONE,
        ",".join(each["reason"] for each in summary.get("problems", ())) or NONE,
        summary.get("volume", ""),
    ]


def inventory_cells(inventory: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a VolumeInventory."""
    status = inventory.get("status", {})
    state = "Awaited" if status.get("isAwaited") else "Truncated" if status.get("isTruncated") else "Reported"
    return [name(inventory), state, len(status.get("data", ())), age(inventory, now)]


PRINTERS = {
    "volumeinventories.edgekube.io": Printer(columns("Status", integer("Volumes"), AGE), inventory_cells),
    "localvolumes.edgekube.io": Printer(
        columns("Claim", "Primary", "Standby", "Retired", "Deleting", integer("Epoch"), AGE),
        local_volume_cells,
    ),
    "volumesummaries.edgekube.io": Printer(
        columns("Status", "Node", "Used", "Standby", "Copy", "Backup", "Problems", wide=("Volume",)),
        volume_summary_cells,
    ),
}
