"""Table printers for edgekube's own kinds: Board, Interruption and Problem."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, NONE, Printer, age, columns, integer, name, since
from edgekube.lib.clock import parse_datetime
from edgekube.lib.json_types import JsonObject


def board_cells(board: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Board object, which describes a node's hardware and health.

    The metric columns show `-` while the node is offline.
    """
    usage = board.get("usage", {}) if board.get("status", "") in {"Ready", "NotReady"} else {}
    problems = board.get("problems", ())

    def format_metric(field: str, unit: str = "%") -> str:
        return f"{usage[field]}{unit}" if field in usage else "-"

    return [
        name(board),
        board.get("status", "") + (",SchedulingDisabled" if board.get("unschedulable") else ""),
        ",".join(problem["reason"] for problem in problems) or NONE,
        board.get("model", NONE),
        board.get("zone", NONE),
        format_metric("temperatureCelsius", "C"),
        format_metric("cpuPercent"),
        format_metric("memoryPercent"),
        format_metric("diskPercent"),
        board.get("pods", 0),
        age(board, now),
        format_metric("flashWearPercent"),
        board.get("address", NONE),
        board.get("serial", NONE),
        board.get("version", NONE),
    ]


def interruption_cells(interruption: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for an Interruption, a period during which a board had a problem."""
    duration = (
        since(interruption.get("start", ""), parse_datetime(interruption["end"]))
        if "end" in interruption
        else "<ongoing>"
    )
    return [
        name(interruption),
        interruption.get("node") or NONE,
        interruption.get("type", ""),
        duration,
        since(interruption.get("start", ""), now),
    ]


def problem_cells(problem: JsonObject, now: datetime) -> list[Any]:
    """Return the table row for a Problem."""
    return [
        name(problem),
        problem.get("severity", "") + (",Silenced" if problem.get("isSilenced") else ""),
        age(problem, now),
        problem.get("summary", ""),
        problem.get("message", ""),
        f"{problem.get('remedy', '')} {problem.get('command', '')}".strip() or NONE,
    ]


PRINTERS = {
    "boards.edgekube.io": Printer(
        columns(
            "Status",
            "Problems",
            "Model",
            "Zone",
            "Temp",
            "CPU",
            "Memory",
            "Disk",
            integer("Pods"),
            AGE,
            wide=("Wear", "Address", "Serial", "Version"),
        ),
        board_cells,
    ),
    "interruptions.edgekube.io": Printer(columns("Node", "Type", "Duration", AGE), interruption_cells),
    "problems.edgekube.io": Printer(
        columns("Severity", AGE, "Summary", wide=("Message", "Remedy")), problem_cells
    ),
}
