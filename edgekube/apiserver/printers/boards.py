"""The table printers of Boards, Interruptions and WorkloadProblems."""

from datetime import datetime
from typing import Any

from edgekube.apiserver.printers.base import AGE, NONE, Printer, age, columns, integer, name, since
from edgekube.lib.clock import parse_datetime
from edgekube.lib.json_types import JsonObject


def board_cells(board: JsonObject, now: datetime) -> list[Any]:
    """Return a board's cells; a silent one has no figures."""
    usage = board.get("usage", {}) if board.get("status", "") in {"Ready", "NotReady"} else {}
    problems = board.get("problems", ())
    worst = problems[0] if problems else {}

    def figure(field: str, unit: str = "%") -> str:
        return f"{usage[field]}{unit}" if field in usage else "-"

    return [
        name(board),
        board.get("status", "") + (",SchedulingDisabled" if board.get("unschedulable") else ""),
        ",".join(problem["type"] for problem in problems) or NONE,
        board.get("model", NONE),
        board.get("place", NONE),
        figure("temperatureCelsius", "C"),
        figure("cpuPercent"),
        figure("memoryPercent"),
        figure("diskPercent"),
        board.get("pods", 0),
        age(board, now),
        figure("flashWearPercent"),
        board.get("address", NONE),
        board.get("serial", NONE),
        board.get("version", NONE),
        f"{worst.get('remedy', '')} {worst.get('command', '')}".strip() or NONE,
    ]


def interruption_cells(found: JsonObject, now: datetime) -> list[Any]:
    """Return an interruption's cells."""
    lasted = since(found.get("start", ""), parse_datetime(found["end"])) if "end" in found else "<ongoing>"
    return [
        name(found),
        found.get("board", ""),
        found.get("type", ""),
        lasted,
        since(found.get("start", ""), now),
    ]


def workload_problem_cells(problem: JsonObject, now: datetime) -> list[Any]:
    """Return the cells of a WorkloadProblem."""
    return [
        name(problem),
        problem.get("type", ""),
        f"{problem.get('ready', 0)}/{problem.get('desired', 0)}",
        age(problem, now),
        problem.get("message", ""),
    ]


PRINTERS = {
    "boards.edgekube.io": Printer(
        columns(
            "Status",
            "Problems",
            "Model",
            "Place",
            "Temp",
            "CPU",
            "Memory",
            "Disk",
            integer("Pods"),
            AGE,
            wide=("Wear", "Address", "Serial", "Version", "Remedy"),
        ),
        board_cells,
    ),
    "interruptions.edgekube.io": Printer(columns("Board", "Type", "Duration", AGE), interruption_cells),
    "workloadproblems.edgekube.io": Printer(columns("Type", "Ready", AGE, "Message"), workload_problem_cells),
}
