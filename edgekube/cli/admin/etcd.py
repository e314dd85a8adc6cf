"""Implement `edgekube admin etcd`, which lists the etcd members or removes a server."""

import argparse
from typing import Any

from edgekube.api.errors import NotFound
from edgekube.cli.commands import API, Command
from edgekube.cli.names import parse_name
from edgekube.cli.output import add_output, print_listing
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import Progress, poll
from edgekube.cli.session import Session, open_server_session
from edgekube.config.paths import SERVERS_PATH
from edgekube.lib.errors import EdgekubeError

POLL_SECONDS = 0.5
HEADER = ["NAME", "ADDRESS", "ROLE", "HEALTHY", "LEADER", "VERSION", "DB-SIZE", "PROBLEM"]
SUBCOMMANDS = (
    Command("list", "list the servers and the health of their etcd members", needs=API),
    Command("remove", "remove a server from the cluster"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin etcd`."""
    describe(
        parser,
        """
        In a cluster with several servers, each server runs a member of etcd, which stores the cluster's
        state. A majority of the members must be healthy.
        """,
        examples="""
        # Show the health of the servers
        edgekube admin etcd list
        """,
    )


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin etcd list` and add its arguments."""
    describe(
        parser,
        """
        A new server is a learner until it has copied the cluster's state. It then becomes a voter.
        """,
        examples="""
        # Show the members
        edgekube admin etcd list

        # Wait until three servers are healthy
        edgekube admin etcd list --wait 3 --timeout 5m
        """,
    )
    parser.add_argument(
        "--wait",
        type=int,
        default=0,
        metavar="NUMBER",
        help=(
            "wait until etcd has at least this many members and all are healthy voting members (default: "
            "do not wait)"
        ),
    )
    add_duration(parser, "--timeout", default="120s", text="the maximum time for `--wait`")
    add_output(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin etcd remove` and add its arguments."""
    describe(
        parser,
        """
        The server does not have to be reachable. Its disk still holds the keys of the cluster, so erase it.
        If the disk is lost or stolen, run `sudo edgekube admin certificate rotate-ca --overlap 0`.
        """,
        examples="""
        # Remove a server that has failed
        edgekube admin etcd remove pi3
        """,
    )
    parser.add_argument("name", help="the name or address of the server to remove")


def run_remove(session: Session, options: argparse.Namespace) -> None:
    """Remove one server from the cluster."""
    call(session, "leave", parse_name(options.name, ("server", "node")).name)
    print(f'server "{options.name}" removed. Erase its disk, which still holds the keys of the cluster')
    print("If the disk is lost or stolen, run: sudo edgekube admin certificate rotate-ca --overlap 0")


def run_list(options: argparse.Namespace) -> None:
    """List the etcd members."""
    with Progress("Waiting for the members of etcd"):
        members = _wait(options) if options.wait else _members(options)
    print_listing(
        options, members, HEADER, [_row(member) for member in members], empty="etcd has no members."
    )


def call(session: Session, action: str = "", body: object = None) -> Any:
    """Call the API that manages the cluster's servers, and return the decoded response.

    Args:
        session: The API session.
        action: The subpath to POST to, such as "leave". If it is empty, the members are listed.
        body: The request body for `action`.

    Raises:
        UsageError: The cluster does not use etcd.
    """
    try:
        return (
            session.client.send("POST", f"{SERVERS_PATH}/{action}", body)
            if action
            else session.get(SERVERS_PATH)
        )
    except NotFound as error:
        if action:
            call(session)  # If the members can be listed, the error is about the action's target.
            raise
        raise UsageError(
            "this cluster has a single server without etcd. To use etcd, restart it with --cluster-init"
        ) from error


def _members(options: argparse.Namespace) -> list[dict[str, Any]]:
    with open_server_session(options) as session:
        return list(call(session)["members"])


def _wait(options: argparse.Namespace) -> list[dict[str, Any]]:
    # A server that is still joining does not have a kubeconfig yet.
    for attempt in poll(options.timeout, interval=POLL_SECONDS, tolerated=(EdgekubeError,)):
        with attempt:
            members = _members(options)
            problems = [
                f"{each['address']}: {each['problem'] or 'a learner'}"
                for each in members
                if not (each["healthy"] and each["voter"])
            ]
            if not problems and len(members) >= options.wait:
                return members
    raise UsageError(
        f"timed out waiting for {options.wait} healthy members: "
        f"{'; '.join(problems) or 'too few members have joined'}"
    )


def _row(member: dict[str, Any]) -> list[str]:
    return [
        member["name"] or "<starting>",
        member["address"],
        "voter" if member["voter"] else "learner",
        str(member["healthy"]),
        str(member["leader"]),
        member["version"] or "-",
        f"{member['dbSize'] / 2**20:.1f}Mi",
        member["problem"],
    ]
