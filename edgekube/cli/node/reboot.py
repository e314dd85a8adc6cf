"""Implement `edgekube node reboot`, which requests a reboot through the Node's annotations."""

import argparse
import time

from edgekube.api.edge import board_annotations
from edgekube.cli.names import get_object, node_name
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session

NODES = "/api/v1/nodes"
POLL_SECONDS = 1.0


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The node must be online. Its pods stop during the reboot, unless you move them first with
        `edgekube drain NODE --ignore-daemonsets`.
        """,
        examples="""
        # Reboot a node, and wait until it is back
        edgekube node reboot pi2
        """,
    )
    parser.add_argument("node", type=node_name, help="the name of the node")
    add_duration(
        parser,
        "--wait",
        default="10m",
        text="how long to wait until the node is back, or 0 to return immediately",
    )


def run(session: Session, options: argparse.Namespace) -> None:
    """Request a reboot, and wait until the node reports a new boot ID."""
    path = f"{NODES}/{options.node}"
    status = get_object(session, NODES, what="node", name=options.node).get("status", {})
    conditions = {each["type"]: each["status"] for each in status.get("conditions", ())}
    boot_id = status.get("nodeInfo", {}).get("bootID")
    if not boot_id or conditions.get("Ready", "Unknown") == "Unknown":
        raise UsageError(f"node {options.node} is offline, so it cannot receive the request")
    request = board_annotations.reboot_request(boot_id, now=time.time())
    session.patch(path, {"metadata": {"annotations": request}})
    print(f"The reboot of {options.node} was requested.", flush=True)
    if not options.wait:
        return
    with Progress(f"Waiting for {options.node}"):
        failure = _wait(session, path, request=request, seconds=options.wait)
    if failure:
        # The node must not reboot by surprise later.
        session.patch(path, {"metadata": {"annotations": {board_annotations.REBOOT_ANNOTATION: None}}})
        raise UsageError(f"the reboot of {options.node} failed: {failure}")
    print(f"Node {options.node} has rebooted.")


def _wait(session: Session, path: str, *, request: dict[str, str], seconds: float) -> str:
    """Return "" when the node has rebooted, or else the reason why it has not."""
    for attempt in poll(
        seconds, interval=POLL_SECONDS, note="The request remains, so the node may still reboot."
    ):
        with attempt:  # The node may also be the server.
            node = session.get(path)
            if node["status"]["nodeInfo"]["bootID"] != request[board_annotations.REBOOT_ANNOTATION]:
                return ""
            failure: str = node["metadata"]["annotations"].get(
                board_annotations.REBOOT_FAILURE_ANNOTATION, ""
            )
            requested_at, _, message = failure.partition(" ")
            if requested_at == request[board_annotations.REBOOT_TIME_ANNOTATION]:
                return message or "the agent reported no reason"
    return "the node did not come back in time"
