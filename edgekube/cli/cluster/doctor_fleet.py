"""Implement `edgekube doctor --fleet`, which runs the health checks on every node.

A problem that several nodes share is printed only once.
"""

import argparse
import json
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import msgspec

from edgekube.api.edge.node_conditions import AGENT_PROBLEM_PREFIX
from edgekube.cli.progress import Progress
from edgekube.cli.session import open_server_session, open_session
from edgekube.host.board.base import PreflightFailure
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import decode_json

MAX_PARALLEL_CHECKS = 16
MAX_RESPONSE_BYTES = 64 << 10
MAX_NAMES_SHOWN = 10
RUN_DOCTOR_ADVICE = "run this on the board: sudo edgekube doctor"
OFFLINE_ADVICE = "check the board's power and network, then run this on the board: sudo edgekube status"


class _CheckResponse(msgspec.Struct):
    problems: list[PreflightFailure]


def run(options: argparse.Namespace) -> int:
    """Print the problems of all nodes. Return 1 if one is fatal or a node does not respond."""
    with open_server_session(options) as session:
        nodes = session.get("/api/v1/nodes", labelSelector=options.selector)["items"]
        servers: list[PreflightFailure] = []
    results: dict[str, list[PreflightFailure]] = {}
    with Progress("Checking the nodes") as progress, ThreadPoolExecutor(MAX_PARALLEL_CHECKS) as pool:
        for node, failures in zip(nodes, pool.map(partial(_check, options), nodes), strict=True):
            results[node["metadata"]["name"]] = failures
            progress.update(f"{len(results)} of {len(nodes)}")
    if options.output:
        print(
            json.dumps(
                {
                    "nodes": {name: list(map(asdict, failures)) for name, failures in results.items()},
                    "servers": list(map(asdict, servers)),
                },
                indent=2,
            )
        )
    else:
        print("\n".join((*(each.describe() for each in servers), *summary(results))))
    return int(any(failure.fatal for failures in (servers, *results.values()) for failure in failures))


def summary(results: Mapping[str, Sequence[PreflightFailure]]) -> Iterator[str]:
    """Yield output lines that list each problem with the nodes that it affects.

    Fatal problems come first.
    """
    nodes: dict[PreflightFailure, list[str]] = {}
    for name, failures in results.items():
        for failure in failures:
            nodes.setdefault(failure, []).append(name)
    for failure, names in sorted(nodes.items(), key=lambda row: (not row[0].fatal, row[0].reason)):
        more = f" and {len(names) - MAX_NAMES_SHOWN} more" if len(names) > MAX_NAMES_SHOWN else ""
        yield f"{', '.join(names[:MAX_NAMES_SHOWN])}{more}:"
        # This text comes from a node and is untrusted. It must not control the terminal or imitate a heading
        # or a fix.
        shown = replace(failure, problem=_one_line(failure.problem), reason=_one_line(failure.reason))
        yield from (f"  {line}" for line in shown.describe().splitlines())
    yield f"{sum(not failures for failures in results.values())} of {len(results)} nodes have no problems."


def _one_line(text: str) -> str:
    return "".join(filter(str.isprintable, " ".join(text.split())))


def _check(options: argparse.Namespace, node: Any) -> list[PreflightFailure]:
    """Run the health checks on a node, and return the failures.

    Problems that appear only in the Node's status conditions are included.
    """
    conditions = (node.get("status") or {}).get("conditions") or ()
    ready = next((each["status"] for each in conditions if each["type"] == "Ready"), "Unknown")
    failures = [
        PreflightFailure(
            "the node is not connected to the server", OFFLINE_ADVICE, fatal=True, reason="NodeUnreachable"
        )
    ]
    if ready != "Unknown":
        try:
            failures = _request_checks(options, node["metadata"]["name"])
        except EdgekubeError as error:
            failures = [PreflightFailure(str(error), RUN_DOCTOR_ADVICE, fatal=True, reason="NotChecked")]
    known = {failure.condition for failure in failures}
    return failures + [
        PreflightFailure(
            each.get("message", ""),
            "to see how to fix this, run: edgekube get boards -o wide",
            fatal=each["type"] == "Ready" or each["type"].startswith(AGENT_PROBLEM_PREFIX),
            reason=each.get("reason", ""),
            condition=each["type"],
        )
        for each in conditions
        if each["status"] == ("False" if each["type"] == "Ready" else "True") and each["type"] not in known
    ]


def _request_checks(options: argparse.Namespace, name: str) -> list[PreflightFailure]:
    with open_session(options) as session:
        return parse_check_response(
            session.client.request("GET", f"/api/v1/nodes/{name}/proxy/checks", limit=MAX_RESPONSE_BYTES)
        )


def parse_check_response(response: bytes) -> list[PreflightFailure]:
    """Decode the problems that a node reported, and discard the fixes that it suggests.

    A compromised node could otherwise suggest a command that the user pastes on their own computer.

    Raises:
        MalformedData: The response is invalid.
    """
    return [
        replace(each, fix=RUN_DOCTOR_ADVICE, file="", line="", undo="")
        for each in decode_json(response, _CheckResponse).problems
    ]
