"""Implement the built-in `edgekube get`, which runs when kubectl is not installed."""

import argparse
import sys
from collections.abc import Sequence
from typing import Any
from urllib.parse import parse_qsl, unquote

from edgekube.api.errors import NotFound, StatusError
from edgekube.cli import output
from edgekube.cli.parsing import UsageError, describe
from edgekube.cli.session import ResourceRef, Session, open_session
from edgekube.client.discovery import ApiResource
from edgekube.client.rest import JSON

Responses = Sequence[tuple[ApiResource, Any]]
"""Each response of the server with its resource type. A response is an object, a list or a Table."""


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The command prints a table of the most important fields. Use `-o yaml` to see all fields.
        """,
        examples="""
        # List the pods of all namespaces
        edgekube get pods -A

        # Print one Deployment
        edgekube get deployment/web -o yaml
        """,
    )
    parser.add_argument(
        "what",
        nargs="*",
        metavar="RESOURCE",
        help="the resource type and optional object names, such as `pods`, `pod web` or `deployment/web`",
    )
    parser.add_argument("-A", "--all-namespaces", action="store_true", help="list objects in all namespaces")
    parser.add_argument(
        "-l", "--selector", default="", help="a label selector, such as app=web (default: all objects)"
    )
    parser.add_argument(
        "--field-selector",
        default="",
        help="a field selector, such as status.phase=Running (default: all objects)",
    )
    output.add_output(parser, "name", "wide")
    parser.add_argument("--no-headers", action="store_true", help="omit the header line of a table")
    parser.add_argument("--ignore-not-found", action="store_true", help="succeed if an object does not exist")
    parser.add_argument(
        "--raw",
        default="",
        metavar="URI",
        help="print the API server's raw response for a URL path, such as /readyz (default: none)",
    )


def run(options: argparse.Namespace) -> None:
    """Print the requested objects.

    Like kubectl, print the objects that exist before reporting errors for the others.
    """
    if bool(options.raw) == bool(options.what):
        raise UsageError(
            "specify either a resource, such as `pods` or `deployment/web`, or a path with --raw"
        )
    as_table = options.output in {None, "wide"}
    responses = []
    errors = []
    with open_session(options) as session:
        if options.raw:
            _print_raw(session, options.raw)
            return
        refs = session.refs(options.what)
        for ref in refs:
            try:
                responses.append((ref.resource, _fetch(session, ref, options=options, as_table=as_table)))
            except StatusError as error:
                if not (options.ignore_not_found and isinstance(error, NotFound)):
                    errors.append(error)
    if not as_table:
        _print_objects(responses, options, single=len(refs) == 1 and bool(refs[0].name))
    elif any(table["rows"] for _, table in responses):
        _print_tables(responses, options, with_type=len({ref.resource for ref in refs}) > 1)
    elif not errors and not options.ignore_not_found:
        namespaced = not options.all_namespaces and any(ref.resource.namespaced for ref in refs)
        where = f" in {session.namespace} namespace." if namespaced else ""
        print(f"No resources found{where}", file=sys.stderr)
    if errors:
        raise ExceptionGroup("get failed", errors)


def _print_raw(session: Session, uri: str) -> None:
    path, _, query = uri.partition("?")
    for chunk in session.client.stream(unquote(path), parse_qsl(query, keep_blank_values=True)):
        sys.stdout.buffer.write(chunk)
        sys.stdout.buffer.flush()


def _fetch(session: Session, ref: ResourceRef, *, options: argparse.Namespace, as_table: bool) -> Any:
    selectors = {"labelSelector": options.selector, "fieldSelector": options.field_selector}
    query = {name: value for name, value in selectors.items() if value}
    if ref.name and query:
        raise UsageError("name cannot be provided when a selector is specified")
    if ref.name and options.all_namespaces and ref.resource.namespaced:
        raise UsageError("a resource cannot be retrieved by name across all namespaces")
    path = session.path(ref, all_namespaces=options.all_namespaces)
    return session.get(path, output.TABLE if as_table else JSON, **query)


def _print_tables(responses: Responses, options: argparse.Namespace, *, with_type: bool) -> None:
    """Print one table for each resource type. `with_type` prints names as TYPE/NAME."""
    tables: dict[ApiResource, tuple[list[str], list[list[str]]]] = {}
    for resource, table in responses:
        with_namespace = options.all_namespaces and resource.namespaced
        header, rows = output.table_rows(table, wide=options.output == "wide", namespace=with_namespace)
        for cells in rows:
            if with_type and "NAME" in header:
                column = header.index("NAME")
                cells[column] = f"{resource.type_name}/{cells[column]}"
            tables.setdefault(resource, (header, []))[1].append(cells)
    for index, (header, rows) in enumerate(tables.values()):
        if options.no_headers:
            print(output.format_table(rows[0], rows[1:]), end="")
            continue
        if index:
            print()
        output.print_table(header, rows)


def _print_objects(responses: Responses, options: argparse.Namespace, *, single: bool) -> None:
    """Print names, JSON or YAML. The objects are wrapped in a List unless `single` is true."""
    items = []
    for resource, response in responses:
        for item in [response] if response.get("kind") == resource.kind else response["items"]:
            item["metadata"].pop("managedFields", None)
            items.append({"apiVersion": resource.api_version, "kind": resource.kind, **item})
            if options.output == "name":
                print(ResourceRef(resource, item["metadata"]["name"]))
    if options.output == "name" or (not items and (single or options.ignore_not_found)):
        return
    as_list = {"apiVersion": "v1", "items": items, "kind": "List", "metadata": {"resourceVersion": ""}}
    output.print_data(options, items[0] if single else as_list)
