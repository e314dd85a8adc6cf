"""`edgekube doctor --fleet`: every node runs its checks; the same problem of many nodes is printed once."""

import argparse
import json
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import msgspec

from edgekube.board.base import PreflightFailure
from edgekube.cli.cluster import etcd
from edgekube.cli.session import Session, open_server_session, open_session
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json

PARALLEL = 16
ANSWER_BYTES = 64 << 10
NAMES_SHOWN = 10
DOCTOR = "on the board: sudo edgekube doctor"
ON_THE_BOARD = "check its power and network; on the board: sudo edgekube status"


class _Answer(msgspec.Struct):
    problems: list[PreflightFailure]


def run(options: argparse.Namespace) -> int:
    """Print what the nodes found; the exit code is 1 if something is fatal, or a node does not answer."""
    with open_server_session(options) as session:
        nodes = session.get("/api/v1/nodes", labelSelector=options.selector)["items"]
        servers = check_servers(session)
    with ThreadPoolExecutor(PARALLEL) as pool:
        results = dict(
            zip(
                (node["metadata"]["name"] for node in nodes),
                pool.map(partial(_check, options), nodes),
                strict=True,
            )
        )
    if options.output:
        print(
            json.dumps(
                {
                    "nodes": {name: list(map(asdict, found)) for name, found in results.items()},
                    "servers": list(map(asdict, servers)),
                },
                indent=2,
            )
        )
    else:
        print("\n".join((*(each.describe() for each in servers), *summary(results))))
    return int(any(failure.fatal for found in results.values() for failure in found))


def summary(results: Mapping[str, Sequence[PreflightFailure]]) -> Iterator[str]:
    """Yield each problem with the nodes that have it, fatal ones first."""
    nodes: dict[PreflightFailure, list[str]] = {}
    for name, found in results.items():
        for failure in found:
            nodes.setdefault(failure, []).append(name)
    for failure, names in sorted(nodes.items(), key=lambda row: (not row[0].fatal, row[0].reason)):
        more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
        yield f"{', '.join(names[:NAMES_SHOWN])}{more}:"
        # The text is a board's: it may neither steer the terminal nor pass for a heading or a fix.
        shown = replace(failure, problem=_one_line(failure.problem), reason=_one_line(failure.reason))
        yield from (f"  {line}" for line in shown.describe().splitlines())
    yield f"{sum(not found for found in results.values())} of {len(results)} nodes have no problems."


def _one_line(text: str) -> str:
    return "".join(filter(str.isprintable, " ".join(text.split())))


def check_servers(session: Session) -> list[PreflightFailure]:
    """Return the problems of a control plane with several servers. The nodes are unaffected until a second one fails."""
    try:
        members = etcd.call(session)["members"]
    except EdgekubeError:
        # A single server, or a user who is no administrator.
        return []
    return [
        PreflightFailure(
            f"server {each['name'] or each['address']}: {each['problem']}",
            "see: edgekube etcd member-list",
            fatal=False,
            reason="ServerProblem",
        )
        for each in members
        if each["problem"]
    ]


def _check(options: argparse.Namespace, node: Any) -> list[PreflightFailure]:
    """Return what a node's checks find now, and what else its conditions say."""
    conditions = (node.get("status") or {}).get("conditions") or ()
    ready = next((each["status"] for each in conditions if each["type"] == "Ready"), "Unknown")
    found = [
        PreflightFailure("the node is not connected", ON_THE_BOARD, fatal=True, reason="NodeUnreachable")
    ]
    if ready != "Unknown":
        try:
            found = _ask(options, node["metadata"]["name"])
        except EdgekubeError as error:
            found = [PreflightFailure(str(error), DOCTOR, fatal=True, reason="NotChecked")]
    known = {failure.condition for failure in found}
    return found + [
        PreflightFailure(
            each.get("message", ""),
            "see the remedy in: edgekube get boards -o wide",
            fatal=each["type"] == "Ready",
            reason=each.get("reason", ""),
            condition=each["type"],
        )
        for each in conditions
        if each["status"] == ("False" if each["type"] == "Ready" else "True") and each["type"] not in known
    ]


def _ask(options: argparse.Namespace, name: str) -> list[PreflightFailure]:
    with open_session(options) as session:
        return read_answer(
            session.client.request("GET", f"/api/v1/nodes/{name}/proxy/checks", limit=ANSWER_BYTES)
        )


def read_answer(answer: bytes) -> list[PreflightFailure]:
    """Return a board's problems without its remedies, which people would paste on their laptops; raises MalformedData."""
    return [
        replace(each, fix=DOCTOR, file="", line="", undo="") for each in decode_json(answer, _Answer).problems
    ]
