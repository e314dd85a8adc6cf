"""`edgekube delete`: delete resources by file, name or selector."""

import argparse
import sys
import time
from typing import Any

from edgekube.api.errors import NotFound
from edgekube.cli.apply import manifests
from edgekube.cli.parsing import UsageError, deadline_after, timeout
from edgekube.cli.session import ResourceRef, Session, open_session

POLL_SECONDS = 0.2


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("what", nargs="*", metavar="TYPE NAME | TYPE/NAME")
    parser.add_argument(
        "-f", "--filename", action="append", default=[], help="delete what these manifests name"
    )
    parser.add_argument("-R", "--recursive", action="store_true")
    parser.add_argument("-l", "--selector", default="", help="label selector")
    parser.add_argument("--all", action="store_true", help="all objects of the type in the namespace")
    parser.add_argument("--grace-period", type=int, default=-1, metavar="SECONDS")
    parser.add_argument(
        "--force", action="store_true", help="with --grace-period=0: do not wait for the node"
    )
    parser.add_argument("--cascade", choices=("background", "foreground", "orphan"), default="background")
    parser.add_argument("--ignore-not-found", action="store_true")
    parser.add_argument(
        "--wait", action=argparse.BooleanOptionalAction, default=True, help="wait until the objects are gone"
    )
    parser.add_argument(
        "--timeout", type=timeout, default="5m", metavar="DURATION", help="how long to wait; 0: no limit"
    )


def run(options: argparse.Namespace) -> int:
    """Delete and wait until it is gone."""
    with open_session(options) as session:
        body: dict[str, Any] = {
            "apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": options.cascade.capitalize()
        }  # fmt: skip
        if options.force or options.grace_period >= 0:
            body["gracePeriodSeconds"] = max(options.grace_period, 0) if not options.force else 0
        code = 0
        gone = {}
        for ref, path in _chosen(session, options):
            try:
                answer = session.client.send("DELETE", path, body) or {}
            except NotFound as error:
                if not options.ignore_not_found:
                    print(f"Error from server (NotFound): {error.message}", file=sys.stderr)
                    code = 1
                continue
            print(f'{ref.resource.type_name} "{ref.name}" deleted', flush=True)
            gone[path] = answer.get("details" if answer.get("kind") == "Status" else "metadata", {}).get(
                "uid", ""
            )
        if options.wait:
            _wait_until_gone(session, gone, options.timeout)
    return code


def _chosen(session: Session, options: argparse.Namespace) -> list[tuple[ResourceRef, str]]:
    """Return what to delete and its paths."""
    found: list[tuple[ResourceRef, str]] = []
    for manifest in manifests(options.filename, recursive=options.recursive):
        row = session.discovery.of_kind(manifest["apiVersion"], manifest["kind"])
        meta = manifest["metadata"]
        path = row.path(meta.get("namespace") or session.namespace, meta["name"])
        found.append((ResourceRef(row, meta["name"]), path))
    if not options.what:
        if not found:
            raise UsageError("name what to delete: TYPE NAME, TYPE/NAME or -f FILE")
        return found
    for ref in session.refs(options.what):
        names = [ref.name] if ref.name else _listed(session, ref, options)
        refs = [ResourceRef(ref.resource, name) for name in names]
        found += [(each, session.path(each)) for each in refs]
    return found


def _listed(session: Session, ref: ResourceRef, options: argparse.Namespace) -> list[str]:
    if not (options.selector or options.all):
        raise UsageError("name the objects, or give -l SELECTOR or --all")
    query = {"labelSelector": options.selector} if options.selector else {}
    return [item["metadata"]["name"] for item in session.get(session.path(ref), **query)["items"]]


def _wait_until_gone(session: Session, uids: dict[str, str], seconds: float) -> None:
    """Wait until each path has no object, or another than the one that was deleted."""
    deadline = deadline_after(seconds)
    for path, uid in uids.items():
        while True:
            try:
                if session.get(path)["metadata"].get("uid") != uid and uid:
                    break
            except NotFound:
                break
            if time.monotonic() > deadline:
                raise UsageError(f"{path} is not gone after {seconds:g} s; it may have finalizers")
            time.sleep(POLL_SECONDS)
