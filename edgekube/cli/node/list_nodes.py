"""Implement `edgekube node list`, which shows joined boards and boards awaiting approval."""

import argparse
import sys
from typing import Any

from edgekube.api.edge import board_annotations
from edgekube.api.edge.join_codes import printable
from edgekube.api.errors import Forbidden
from edgekube.cli.names import node_name, not_found, select
from edgekube.cli.node.join_requests import Application, list_applications
from edgekube.cli.node.stranded_volumes import find_stranded
from edgekube.cli.output import add_output, format_cell, print_data, print_table
from edgekube.cli.parsing import describe
from edgekube.cli.problem_list import drop_silenced
from edgekube.cli.session import Session

BOARDS = "/apis/edgekube.io/v1/boards"
UNKNOWN = "<unknown>"
COLUMNS = (
    "NAME",
    "STATUS",
    "VERSION",
    "UPDATES",
    "REBOOT",
    "ADDRESS",
    "CPU",
    "MEMORY",
    "DISK",
    "TEMP",
    "PROBLEMS",
)
WIDE_COLUMNS = ("SERIAL", "MODEL", "NETWORK", "WEAR", "DATA(today)", "DATA(month)", "WRITTEN(today)")
WAITING_COLUMNS = ("NAME", "CODE", "SERIAL", "MODEL", "ADDRESS", "MESSAGE")
USAGE_COLUMNS = {
    "CPU": ("cpuPercent", "%"),
    "MEMORY": ("memoryPercent", "%"),
    "DISK": ("diskPercent", "%"),
    "TEMP": ("temperatureCelsius", "C"),
    "NETWORK": ("networkKbps", "kbit/s"),
    "WEAR": ("flashWearPercent", "%"),
}
"""For each column, the field of a Board's `usage` and its unit."""


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The first table shows the nodes with their edgekube version, usage and problems. The second shows the
        waiting boards, with the verification codes for `edgekube node approve`.

        UPDATES is the number of packages with a pending security update. It is unknown unless the node has
        package lists from the last 7 days. `edgekube node upgrade --security` does not install the manual
        ones, which are held packages and the kernel and firmware of a Raspberry Pi.
        REBOOT shows whether an installed update needs a reboot.

        `-o wide` adds the hardware, the wear of the SD card, and the network data and flash writes with their
        budgets. The values of a metered node can be 5 minutes old, or 30 minutes if it is over its budget.
        JSON and YAML also list the volumes whose data is on each node.
        """,
        examples="""
        # Show the busiest nodes first
        edgekube node list --sort-by cpu

        # List the waiting boards for a script
        edgekube node list --waiting -o json
        """,
    )
    parser.add_argument("names", nargs="*", type=node_name, metavar="NAME", help="show only these nodes")
    add_output(parser, "wide")
    parser.add_argument(
        "-l", "--selector", default="", help="a label selector, such as site=barn (default: all nodes)"
    )
    parser.add_argument(
        "--sort-by",
        choices=("cpu", "memory", "disk"),
        metavar="METRIC",
        help="sort the nodes by this metric, in descending order (default: sort by name)",
    )
    parser.add_argument(
        "--waiting", action="store_true", help="show only boards that are waiting for approval"
    )


def run(session: Session, options: argparse.Namespace) -> None:
    """Print the nodes, and the boards that are waiting for approval."""
    items = [] if options.waiting else session.get(BOARDS, labelSelector=options.selector)["items"]
    if options.selector and not items:
        labels = (each["metadata"].get("labels", {}) for each in session.get(BOARDS)["items"])
        known = [f"{key}={value}" for each in labels for key, value in each.items()]
        raise not_found("node with the label", options.selector, known)
    waiting = _waiting_boards(session, options)
    drop_silenced(session, items)
    joined = [_joined_board_entry(item) for item in items]
    if options.names:
        for name in options.names:
            select("node", name, (each["name"] for each in (*joined, *(waiting or ()))))
        joined = [each for each in joined if each["name"] in options.names]
        waiting = waiting and [each for each in waiting if each["name"] in options.names]
    if options.output in {"json", "yaml"} and joined:
        by_name = {each["name"]: each for each in joined}
        for holder, volume in sorted({(each.node, each.name) for each in find_stranded(session, by_name)}):
            by_name[holder]["volumes"].append(volume)
    joined.sort(key=lambda node: -node["usage"].get(f"{options.sort_by}Percent", 0))
    if not print_data(options, {"items": joined, "waiting": waiting}):
        _print_tables(joined, waiting or [], is_wide=options.output == "wide")


def _waiting_boards(session: Session, options: argparse.Namespace) -> list[dict[str, Any]] | None:
    """Return the boards that wait for approval, or None if the user may not list them."""
    try:
        return [_waiting_board_entry(each) for each in list_applications(session) if not each.conditions]
    except Forbidden:
        if options.waiting:
            raise
        print("You do not have permission to list the boards that are waiting for approval.", file=sys.stderr)
        return None


def _print_tables(joined: list[dict[str, Any]], waiting: list[dict[str, Any]], *, is_wide: bool) -> None:
    if joined:
        _print([_cells(node) for node in joined], (*COLUMNS, *(WIDE_COLUMNS if is_wide else ())))
    if waiting:
        print(("\n" if joined else "") + "Waiting for approval:")
        _print([{key.upper(): value for key, value in each.items()} for each in waiting], WAITING_COLUMNS)
        pin = " [--pin PIN]" if any(each["needsPin"] for each in waiting) else ""
        print(
            "\nCheck that the board shows the same code as this table, then run: edgekube node "
            f"approve CODE{pin}"
        )
        if any(each["reason"] in {"NameTaken", "NewCard"} for each in waiting):
            print("If the board replaces an existing node, add: --name NODE --replace")
    if not joined and not waiting:
        print("No boards found.", file=sys.stderr)


def _joined_board_entry(board: dict[str, Any]) -> dict[str, Any]:
    return {
        "name": board["metadata"]["name"],
        **{field: board.get(field, "") for field in ("status", "version", "serial", "model", "address")},
        **{field: board.get(field) for field in ("securityUpdates", "packageListsTime", "rebootRequired")},
        "manualUpdates": board.get("manualUpdates", 0),
        "problems": [each["reason"] for each in board.get("problems", ())],
        "volumes": [],
        "unschedulable": board.get("unschedulable", False),
        # The last metrics of an offline node are out of date.
        "usage": board.get("usage", {}) if board["status"] in {"Ready", "NotReady"} else {},
        **{field: board.get(field) for field in ("dataBudgetBytes", "flashBudgetBytes")},
    }


def _waiting_board_entry(application: Application) -> dict[str, Any]:
    return {
        "name": application.name,
        "askedName": application.requested_name,
        "request": application.request,
        "code": application.code,
        "serial": application.annotation(board_annotations.SERIAL_ANNOTATION),
        "model": application.annotation(board_annotations.MODEL_ANNOTATION),
        "address": application.annotation(board_annotations.ADDRESS_ANNOTATION),
        "reason": application.annotation(board_annotations.REASON_ANNOTATION),
        "message": application.annotation(board_annotations.MESSAGE_ANNOTATION),
        "needsPin": bool(application.annotation(board_annotations.NEEDS_PIN_ANNOTATION)),
    }


def _cells(node: dict[str, Any]) -> dict[str, Any]:
    usage = node["usage"]
    cells = {key.upper(): value for key, value in node.items()}
    for column, (field, unit) in USAGE_COLUMNS.items():
        cells[column] = f"{usage[field]}{unit}" if field in usage else UNKNOWN
    manual = f" ({node['manualUpdates']} manual)" if node["manualUpdates"] else ""
    return cells | {
        "STATUS": node["status"] + (",SchedulingDisabled" if node["unschedulable"] else ""),
        "UPDATES": UNKNOWN if node["securityUpdates"] is None else f"{node['securityUpdates']}{manual}",
        "REBOOT": {True: "required", False: "no", None: UNKNOWN}[node["rebootRequired"]],
        "DATA(today)": _format_budget_usage(usage.get("dataTodayBytes"), node["dataBudgetBytes"]),
        "DATA(month)": _format_budget_usage(usage.get("dataMonthBytes"), None),
        "WRITTEN(today)": _format_budget_usage(usage.get("flashTodayBytes"), node["flashBudgetBytes"]),
    }


def _format_budget_usage(used: int | None, budget: int | None) -> str:
    """Format a byte count as `1.2MB`, or as `1.2MB/50MB` if there is a data or flash write budget."""
    return (UNKNOWN if used is None else f"{used / 1e6:.1f}MB") + (f"/{budget / 1e6:g}MB" if budget else "")


def _print(rows: list[dict[str, Any]], columns: tuple[str, ...]) -> None:
    print_table(columns, [[printable(format_cell(row[column]), 500) for column in columns] for row in rows])
