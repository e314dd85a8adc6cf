"""Format command output as tables, JSON or YAML."""

import argparse
import json
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from edgekube.cli.terminal import escape_controls
from edgekube.lib.formats import yaml

TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"
"""The Accept header that requests a server-side Table, with plain JSON as the fallback."""


def add_output(parser: argparse.ArgumentParser, *more_formats: str) -> None:
    """Add the option `--output`, which every listing has."""
    parser.add_argument(
        "-o", "--output", choices=("json", "yaml", *more_formats), help="the output format (default: a table)"
    )


def add_json_output(parser: argparse.ArgumentParser) -> None:
    """Add `--output` to a command that prints a report instead of a listing."""
    parser.add_argument(
        "-o",
        "--output",
        choices=("json",),
        help="a machine-readable format to print instead of text (default: none)",
    )


def print_data(options: argparse.Namespace, tree: Any) -> bool:
    """Print a value and return True if `--output` selects JSON or YAML. Otherwise, return False."""
    if options.output == "json":
        print(json.dumps(tree, indent=4, ensure_ascii=False, sort_keys=True))
    elif options.output == "yaml":
        sys.stdout.write(yaml.dump(tree))
    return options.output in {"json", "yaml"}


def print_listing(
    options: argparse.Namespace,
    items: Sequence[Any],
    header: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    empty: str,
) -> None:
    """Print `items` as JSON or YAML, or print the table. Without rows, print `empty` to standard error."""
    if print_data(options, {"items": list(items)}):
        return
    if rows:
        print_table(header, rows)
    else:
        print(empty, file=sys.stderr)


def print_records(options: argparse.Namespace, items: Sequence[Mapping[str, Any]], *, empty: str) -> None:
    """Print a listing whose table has one column for each key of the items."""
    header = [key.upper() for item in items[:1] for key in item]
    rows = [[format_cell(value) for value in item.values()] for item in items]
    print_listing(options, items, header, rows, empty=empty)


def format_cell(value: object) -> str:
    """Format a value or a list of strings for a table."""
    if value is None:
        return "-"
    return (",".join(value) if isinstance(value, list) else str(value)) or "<none>"


def table_rows(table: dict[str, Any], *, wide: bool, namespace: bool) -> tuple[list[str], list[list[str]]]:
    """Return the header and the rows of a Table object from the API server.

    Args:
        table: The `meta.k8s.io/v1` Table.
        wide: Include the columns whose priority is above 0.
        namespace: Add a NAMESPACE column in front.
    """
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
    """Print a table with aligned columns, without truncating it to the terminal's width.

    On a terminal the table is colored, unless NO_COLOR is set.
    """
    colored = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    sys.stdout.write(format_table(header, rows, colored=colored))


GREEN = "32"
"""This and the following styles are SGR parameters of terminal escape sequences (ECMA-48)."""
YELLOW = "33"
RED = "31"
FAINT = "2"
BOLD = "1"
COLORS = {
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


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]], *, colored: bool = False) -> str:
    """Format a table with aligned columns. `colored` adds a bold header and colored status values.

    As in kubectl, the padding is three spaces and the minimum width of a column is six.
    """
    lines = [list(map(escape_controls, line)) for line in (header, *rows)]
    widths = [max(*map(len, column), 3) + 3 for column in zip(*lines, strict=True)]

    def padded(cell: str, width: int, *, is_header: bool) -> str:
        style = BOLD if is_header else COLORS.get(cell)
        return (f"\x1b[{style}m{cell}\x1b[0m" if colored and style else cell) + " " * (width - len(cell))

    return "".join(
        "".join(map(partial(padded, is_header=number == 0), line, widths)).rstrip() + "\n"
        for number, line in enumerate(lines)
    )
