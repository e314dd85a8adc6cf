"""`edgekube get`: list or watch resources, as tables or as data."""

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

from edgekube.cli import output
from edgekube.cli.parsing import NotSupported, UsageError
from edgekube.cli.session import ResourceRef, Session, open_session
from edgekube.client.errors import Unreachable

FORMATS = ("json", "yaml", "name", "wide", "jsonpath=TEMPLATE", "custom-columns=SPEC")
TEMPLATES = ("jsonpath", "custom-columns")


class Format(NamedTuple):
    """What `-o` says: a format and, for some, its template."""

    name: str
    template: str = ""


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument(
        "what", nargs="*", metavar="TYPE [NAME ...] | TYPE/NAME", help="e.g. pods, deploy web, node/pi4, all"
    )
    parser.add_argument("-A", "--all-namespaces", action="store_true", help="in every namespace")
    parser.add_argument("-l", "--selector", default="", help="a label selector, e.g. app=web,tier!=db")
    parser.add_argument("--field-selector", default="", help="e.g. status.phase=Running")
    parser.add_argument("-o", "--output", default="", metavar="FORMAT", help=" | ".join(FORMATS))
    parser.add_argument("-w", "--watch", action="store_true", help="stay and print changes")
    parser.add_argument("--no-headers", action="store_true", help="print no header line")
    parser.add_argument("--show-labels", action="store_true", help="add a column with all labels")
    parser.add_argument(
        "-L", "--label-columns", action="append", default=[], metavar="LABEL", help="add a column for a label"
    )
    parser.add_argument("--sort-by", default="", metavar="PATH", help="e.g. .metadata.creationTimestamp")
    parser.add_argument("--show-managed-fields", action="store_true", help="for json and yaml: who set what")
    parser.add_argument("--ignore-not-found", action="store_true", help="succeed where the object is missing")
    parser.add_argument(
        "--raw", default="", metavar="URI", help="print the answer to this path, e.g. /readyz"
    )


def run(options: argparse.Namespace) -> int:
    """Print what the server has."""
    shape = format_of(options.output)
    if bool(options.raw) == bool(options.what):
        raise UsageError("name either a resource, e.g. `pods` or `deployment/web`, or a path by --raw")
    with open_session(options) as session:
        if options.raw:
            _print_raw(session, options.raw)
            return 0
        refs = session.refs(options.what)
        if options.watch and len(refs) > 1:
            raise UsageError("--watch follows one resource type, or one object")
        since = _revision(session, refs[0], options) if options.watch else ""
        widths: Sequence[int] = ()
        if shape.name in {"", "wide"}:
            widths = _tables(session, refs, options)
        else:
            _data(session, refs, options, shape)
        if options.watch:
            _watch(session, refs[0], options, shape, (since, widths))
    return 0


def _print_raw(session: Session, uri: str) -> None:
    path, _, query = uri.partition("?")
    for piece in session.client.stream(unquote(path), parse_qsl(query, keep_blank_values=True)):
        sys.stdout.buffer.write(piece)
        sys.stdout.buffer.flush()


def format_of(text: str) -> Format:
    """Return the output format; raises UsageError, NotSupported for those that only kubectl has."""
    name, equals, template = text.partition("=")
    if name in {"", "wide", "json", "yaml", "name"} and not equals:
        return Format(name)
    if name in TEMPLATES:
        if not template:
            raise UsageError(f"-o {name} needs a template: -o {name}=…")
        return Format(name, template)
    raise NotSupported(f"-o {text}: unknown format; known are {', '.join(FORMATS)}")


def _query(options: argparse.Namespace) -> dict[str, str]:
    pairs = (("labelSelector", options.selector), ("fieldSelector", options.field_selector))
    return {name: value for name, value in pairs if value}


def _fetch(
    session: Session,
    ref: ResourceRef,
    options: argparse.Namespace,
    *,
    accept: str = "application/json",
    **more: str,
) -> Any:
    from edgekube.api.errors import NotFound  # noqa: PLC0415 - loaded by the client already

    try:
        path = session.path(ref, everywhere=options.all_namespaces and not ref.name)
        return session.get(path, accept, **_query(options), **more)
    except NotFound:
        if options.ignore_not_found:
            return None
        raise


def _tables(session: Session, refs: Sequence[ResourceRef], options: argparse.Namespace) -> Sequence[int]:
    """Print a table for each resource; return the last one's column widths."""
    # Several objects of one resource share a table; several resources get one each.
    groups: dict[str, list[ResourceRef]] = {}
    for ref in refs:
        groups.setdefault(ref.resource.group_resource, []).append(ref)
    printed = 0
    widths: Sequence[int] = ()
    for members in groups.values():
        header, rows = _table(session, members, options, typed=len(groups) > 1)
        if rows:
            if printed:
                print()
            if options.no_headers:
                print(output.plain_table(rows[0], rows[1:]), end="")
            else:
                output.print_table(header, rows)
            printed += 1
            widths = output.widths_of([header, *rows])
    if not printed and not options.watch and not options.ignore_not_found:
        where = "" if options.all_namespaces else f" in {session.namespace} namespace."
        where = where if any(ref.resource.namespaced for ref in refs) else ""
        print(f"No resources found{where}", file=sys.stderr)
    return widths


def _table(
    session: Session, members: Sequence[ResourceRef], options: argparse.Namespace, *, typed: bool
) -> tuple[list[str], list[list[str]]]:
    spaces = options.all_namespaces and members[0].resource.namespaced
    header: list[str] = []
    rows: list[tuple[Any, list[str]]] = []
    whole = {"includeObject": "Object"} if options.sort_by else {}
    for ref in members:
        table = _fetch(session, ref, options, accept=output.TABLE, **whole)
        if table is None:
            continue
        header, more = output.rows_of(table, wide=options.output == "wide", namespace=spaces)
        objects = [row.get("object") or {} for row in table["rows"] or ()]
        _add_labels(header, more, objects, options)
        rows += zip(objects, more, strict=True)
    if options.sort_by:
        rows.sort(key=lambda row: sort_key(options.sort_by, row[0]))
    if typed:
        for _, cells in rows:
            cells[int(spaces)] = f"{members[0].resource.type_name}/{cells[int(spaces)]}"
    return header, [cells for _, cells in rows]


def _add_labels(
    header: list[str], rows: Sequence[list[str]], objects: Sequence[Any], options: argparse.Namespace
) -> None:
    wanted = [label for text in options.label_columns for label in text.split(",")]
    header += [label.rpartition("/")[2].upper() for label in wanted] + ["LABELS"] * options.show_labels
    for cells, each in zip(rows, objects, strict=True):
        labels = each.get("metadata", {}).get("labels") or {}
        cells += [labels.get(label, "") for label in wanted]
        if options.show_labels:
            cells.append(",".join(f"{name}={labels[name]}" for name in sorted(labels)) or "<none>")


def sort_key(path: str, tree: Any) -> tuple[int, float, str]:
    """Return what `--sort-by` orders an object by: nothing, then numbers and quantities, then text."""
    from edgekube.api import jsonpath  # noqa: PLC0415 - only for --sort-by

    try:
        value = jsonpath.parse(path).first(tree)
    except jsonpath.JsonPathError as error:
        raise UsageError(f"--sort-by: {error}") from error
    if value is None:
        return 0, 0.0, ""
    return (1, float(value), "") if isinstance(value, int | float) else (2, 0.0, str(value))


def _data(session: Session, refs: Sequence[ResourceRef], options: argparse.Namespace, shape: Format) -> None:
    items: list[Any] = []
    names: list[str] = []
    for ref in refs:
        tree = _fetch(session, ref, options)
        listed = () if tree is None else tree.get("items", [tree])
        for item in listed:
            if not options.show_managed_fields:
                item["metadata"].pop("managedFields", None)
            items.append({"apiVersion": ref.resource.api_version, "kind": ref.resource.kind, **item})
            names.append(f"{ref.resource.type_name}/{item['metadata']['name']}")
    if options.sort_by:
        items.sort(key=lambda item: sort_key(options.sort_by, item))
    if len(refs) == 1 and refs[0].name:
        if items:
            _print(items[0], items, names, shape, options)
    else:
        whole = {"apiVersion": "v1", "items": items, "kind": "List", "metadata": {"resourceVersion": ""}}
        _print(whole, items, names, shape, options)


def _print(
    whole: Any, items: Sequence[Any], names: Sequence[str], shape: Format, options: argparse.Namespace
) -> None:
    if shape.name == "name":
        print("".join(f"{name}\n" for name in names), end="", flush=True)
    elif shape.name in {"json", "yaml"}:
        print((output.as_json if shape.name == "json" else output.as_yaml)(whole), end="", flush=True)
    elif shape.name == "jsonpath":
        from edgekube.cli import templates  # noqa: PLC0415 - only these formats

        print(templates.render(shape.template, whole), end="", flush=True)
    else:
        from edgekube.cli import templates  # noqa: PLC0415

        columns = templates.columns_of(shape.template)
        lines = [[name for name, _ in columns]] * (not options.no_headers)
        lines += templates.column_rows(columns, items)
        print(output.plain_table(lines[0], lines[1:]) if lines else "", end="", flush=True)


def _revision(session: Session, ref: ResourceRef, options: argparse.Namespace) -> str:
    """Return where a watch must begin, asked before anything is printed: no change falls between."""
    path = ref.resource.path("" if options.all_namespaces else session.namespace)
    return str(session.get(path, limit="1")["metadata"]["resourceVersion"])


def _watch(
    session: Session,
    ref: ResourceRef,
    options: argparse.Namespace,
    shape: Format,
    after: tuple[str, Sequence[int]],
) -> None:
    """Print what changes after a revision, in columns of the widths that the table before it had."""
    since, widths = after
    for kind, tree in _events(session, ref, options, since):
        name = f"{ref.resource.type_name}/{tree['metadata']['name']}"
        if kind == "DELETED" and shape.name in {"", "wide", "name"}:
            print(f"{name} deleted", flush=True)
        elif shape.name in {"", "wide"}:
            where = ref.resource.path(tree["metadata"].get("namespace", ""), tree["metadata"]["name"])
            table = session.get(where, output.TABLE)
            spaces = options.all_namespaces and ref.resource.namespaced
            header, rows = output.rows_of(table, wide=shape.name == "wide", namespace=spaces)
            _add_labels(header, rows, [tree], options)
            lines = rows if widths or options.no_headers else [header, *rows]
            text, widths = output.continued_table(lines, widths)
            print(text, end="", flush=True)
        else:
            _print(tree, [tree], [name], shape, options)


def _events(
    session: Session, ref: ResourceRef, options: argparse.Namespace, since: str
) -> Iterator[tuple[str, Any]]:
    """Yield what changes after the revision `since`, as pairs of event type and object."""
    from edgekube.api.errors import from_tree  # noqa: PLC0415 - loaded by the client already
    from edgekube.client.rest import RestClient  # noqa: PLC0415

    path = ref.resource.path("" if options.all_namespaces else session.namespace)
    fields = [f"metadata.name={ref.name}"] if ref.name else []
    fields += [options.field_selector] if options.field_selector else []
    query = _query(options) | ({"fieldSelector": ",".join(fields)} if fields else {})
    # A connection of its own: the tables of changed objects come over the other.
    with RestClient(session.client.config) as client:
        rest = b""
        for piece in client.stream(path, {**query, "watch": "true", "resourceVersion": since}):
            *lines, rest = (rest + piece).split(b"\n")
            for line in filter(None, lines):
                try:
                    event = json.loads(line)
                except ValueError as error:
                    raise Unreachable(f"{client.authority}: no watch event: {error}") from error
                if event["type"] == "ERROR":
                    raise from_tree(event["object"])
                yield event["type"], event["object"]
