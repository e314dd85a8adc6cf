"""How answers look: tables for people, JSON, YAML and names for programs."""

import json
import os
import sys
from collections.abc import Sequence
from typing import Any

from edgekube.cli.terminal import escape_controls
from edgekube.lib.formats import yaml

TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"


def as_json(tree: Any) -> str:
    """Return indented JSON."""
    return json.dumps(tree, indent=4, ensure_ascii=False, sort_keys=True) + "\n"


def as_yaml(tree: Any) -> str:
    """Return YAML with kubectl's quotes, texts of several lines as blocks."""
    return yaml.dump(tree)


def rows_of(table: dict[str, Any], *, wide: bool, namespace: bool) -> tuple[list[str], list[list[str]]]:
    """Return header and cells of a server's Table; priority > 0 columns only when `wide`."""
    columns = table["columnDefinitions"]
    shown = [i for i, column in enumerate(columns) if wide or not column.get("priority")]
    header = [columns[i]["name"].upper() for i in shown]
    rows = [
        ["<none>" if row["cells"][i] in (None, "") else str(row["cells"][i]) for i in shown]
        for row in table["rows"] or ()
    ]
    if namespace:
        header.insert(0, "NAMESPACE")
        for cells, row in zip(rows, table["rows"] or (), strict=True):
            cells.insert(0, row["object"]["metadata"].get("namespace", ""))
    return header, rows


def print_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print aligned columns, whole whatever the terminal's width; in colours on a terminal, unless NO_COLOR is set."""
    coloured = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    sys.stdout.write((coloured_table if coloured else plain_table)(header, rows))


GREEN = "32"
YELLOW = "33"
RED = "31"
FAINT = "2"
BOLD = "1"
"""SGR parameters (ECMA-48)."""
COLOURS = {
    "Running": GREEN,
    "Ready": GREEN,
    "Active": GREEN,
    "Bound": GREEN,
    "Completed": FAINT,
    "Succeeded": FAINT,
    "Pending": YELLOW,
    "ContainerCreating": YELLOW,
    "Terminating": YELLOW,
    "NotReady": RED,
    "Failed": RED,
    "Warning": YELLOW,
    "Error": RED,
    "CrashLoopBackOff": RED,
    "ImagePullBackOff": RED,
    "ErrImagePull": RED,
    "OOMKilled": RED,
}


def widths_of(lines: Sequence[Sequence[str]]) -> list[int]:
    """Return how wide each column is with the space behind it: kubectl's three, and six at least."""
    return [max(*map(len, column), 3) + 3 for column in zip(*lines, strict=True)]


def coloured_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return `plain_table` with a bold header and coloured states."""
    lines = _escaped((header, *rows))
    widths = widths_of(lines)
    codes = [[BOLD] * len(header), *([COLOURS.get(cell, "") for cell in row] for row in rows)]
    return "".join(
        "".join(
            (f"\x1b[{code}m{cell}\x1b[0m" if code else cell) + " " * (width - len(cell))
            for cell, code, width in zip(line, marks, widths, strict=True)
        ).rstrip()
        + "\n"
        for line, marks in zip(lines, codes, strict=True)
    )


def plain_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return columns aligned by spaces as kubectl prints them."""
    lines = _escaped((header, *rows))
    widths = widths_of(lines)
    return "".join(
        "".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() + "\n"
        for line in lines
    )


def _escaped(lines: Sequence[Sequence[str]]) -> list[list[str]]:
    return [list(map(escape_controls, line)) for line in lines]
