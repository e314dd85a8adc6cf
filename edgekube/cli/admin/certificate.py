"""Implement `edgekube admin certificate`, which lists and rotates the certificates and CAs of a cluster."""

import argparse
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

from edgekube.api.edge.board_annotations import AUTHORITY_ANNOTATION, EXPIRY_ANNOTATION, KEY_ANNOTATION
from edgekube.api.errors import Conflict
from edgekube.cli.commands import API, Command
from edgekube.cli.hints import repeat_with_sudo
from edgekube.cli.machine.server_directory import add_server_directory, server_directory
from edgekube.cli.output import add_output, print_data, print_table
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.progress import poll
from edgekube.cli.session import Session, open_server_session
from edgekube.config.paths import CERTIFICATES_PATH, ServerPaths
from edgekube.lib.clock import parse_datetime, parse_time, utcnow
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.duration import format_age, format_duration

POLL_SECONDS = 1.0
EXPIRY_WARNING = timedelta(days=120)
"""A certificate with less time left is marked, as in k3s. Servers renew their certificates much earlier."""
FOLLOW_ADVICE = (
    "The rotation continues when all of them are running. Follow it with "
    "`sudo edgekube admin certificate check`, and then run `sudo edgekube user kubeconfig --merge`"
)
REPEAT_ADVICE = "The keys of the earlier rotation are still valid. Start all servers and repeat this command"
Server = Mapping[str, Any]
SUBCOMMANDS = (
    Command(
        "check", "show when the certificates of the servers and nodes expire", needs=API, aliases=("list",)
    ),
    Command("rotate", "reissue the certificates of the servers"),
    Command("rotate-ca", "replace all CAs, keys and tokens of the cluster", needs=API),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin certificate`."""
    describe(
        parser,
        """
        Servers and nodes renew their certificates by themselves. Use these commands to see when
        certificates expire, or to replace the cluster's certificate authorities (CAs).

        The subcommands `approve` and `deny` belong to kubectl, and require it.
        """,
        examples="""
        # Check when the certificates expire
        edgekube admin certificate check

        # Lock out the holder of a leaked admin kubeconfig
        sudo edgekube admin certificate rotate-ca --overlap 0
        """,
    )


def add_check(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin certificate check` and add its arguments."""
    describe(
        parser,
        """
        The first table lists the certificates of the servers. The second shows when the newest
        certificates of each node expire.

        The status is `OK`, `Expired`, or `ExpiresSoon` if less than 120 days are left. After a CA rotation
        has started, the command also prints the phase of each server and the nodes that have not switched
        to the new CAs.
        """,
        examples="""
        # List the certificates
        edgekube admin certificate check

        # Print them for a script
        edgekube admin certificate check -o json
        """,
    )
    add_output(parser)


def add_rotate(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin certificate rotate`."""
    describe(
        parser,
        """
        Each server creates new keys and certificates from the same CAs, without a restart. The old
        certificates stay valid until they expire, so use `edgekube admin certificate rotate-ca` after a leak.
        """,
        examples="""
        # Reissue the certificates
        edgekube admin certificate rotate
        """,
    )


def add_rotate_ca(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin certificate rotate-ca` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on a server, while all servers are running. The servers restart one at a
        time, and pods keep running. You cannot undo a rotation.

        After a theft, first remove the stolen machine with `edgekube admin etcd remove NAME` and `edgekube
        node remove NAME`. A node that stays in the cluster receives new certificates. If you use a
        backup destination, run `edgekube backup new-key` instead, which also locks the thief out of it.
        """,
        examples="""
        # Rotate, and accept the old credentials for two more days
        sudo edgekube admin certificate rotate-ca --overlap 2d

        # End that period now
        sudo edgekube admin certificate rotate-ca --finish

        # Refuse the old credentials at once, after a theft
        sudo edgekube admin certificate rotate-ca --overlap 0
        """,
    )
    group = parser.add_mutually_exclusive_group()
    add_duration(
        group, "--overlap", default="24h", text="how long the old credentials stay valid. Use 0 after a theft"
    )
    group.add_argument("--finish", action="store_true", help="end the overlap of the current rotation now")
    add_duration(
        parser, "--timeout", default="10m", text="the maximum time to wait. The servers continue in any case"
    )
    add_server_directory(parser)


def run_rotate(session: Session, _options: argparse.Namespace) -> None:
    """Reissue the certificates of the servers."""
    names = session.client.send("POST", f"{CERTIFICATES_PATH}/rotate", {})["servers"]
    print(f"reissued the certificates of {', '.join(names)}")
    print("The old certificates stay valid until they expire. To revoke them, use rotate-ca.")


def waiting_nodes(servers: Sequence[Server], nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names of the nodes that have not switched to the CA of the latest rotation."""
    in_progress = [each for each in servers if each["phase"] != "complete"]
    target = next((each["rotation"] for each in (*in_progress, *servers) if each["rotation"]), "")
    annotations = {node["metadata"]["name"]: node["metadata"].get("annotations", {}) for node in nodes}
    return [
        name
        for name, each in annotations.items()
        if target and KEY_ANNOTATION in each and each.get(AUTHORITY_ANNOTATION) != target
    ]


def _node_expiry(nodes: Sequence[Mapping[str, Any]]) -> list[dict[str, str]]:
    """Return when the newest certificates of each node expire, omitting nodes without a valid date."""
    return [
        {"name": node["metadata"]["name"], "expires": expires}
        for node in nodes
        if parse_time(expires := node["metadata"].get("annotations", {}).get(EXPIRY_ANNOTATION, ""))
    ]


def _status(options: argparse.Namespace) -> dict[str, Any]:
    # Each call reads the kubeconfig again, because the server replaces it during a rotation.
    with open_server_session(options) as session:
        servers = session.get(CERTIFICATES_PATH)["servers"]
        nodes = session.get("/api/v1/nodes")["items"]
    return {"servers": servers, "nodes": _node_expiry(nodes), "waitingNodes": waiting_nodes(servers, nodes)}


def run_check(options: argparse.Namespace) -> None:
    """Print the certificates of the servers and nodes, and the state of a CA rotation."""
    status = _status(options)
    if print_data(options, status):
        return
    servers = status["servers"]
    print_table(
        ["SERVER", "CERTIFICATE", "SUBJECT", "EXPIRES", "RESIDUAL-TIME", "STATUS"],
        [
            [server["name"], each["name"], each["subject"], *_expiry_cells(each["expires"])]
            for server in servers
            for each in server["certificates"]
        ],
    )
    if status["nodes"]:
        print()
        print_table(
            ["NODE", "EXPIRES", "RESIDUAL-TIME", "STATUS"],
            [[node["name"], *_expiry_cells(node["expires"])] for node in status["nodes"]],
        )
    if any(each["rotation"] or not each["authority"] for each in servers):
        print(f"\nCA rotation: {_phases(servers)}")
        _print_waiting(status["waitingNodes"])


def _expiry_cells(expires: str) -> list[str]:
    remaining = parse_datetime(expires) - utcnow()
    state = "Expired" if remaining <= timedelta() else "ExpiresSoon" if remaining < EXPIRY_WARNING else "OK"
    age = format_age(max(0, remaining.total_seconds()))
    return [expires, age, state]


def _phases(servers: Sequence[Server]) -> str:
    return ", ".join(
        f"{each['name']} {each['phase'] if each['isReady'] else 'not ready'}" for each in servers
    )


def _print_waiting(nodes: Sequence[str]) -> None:
    if nodes:
        print(f"These nodes have not switched to the new CAs yet: {', '.join(nodes)}")
        print("Each switches when it reaches a server. Remove a stolen one: edgekube node remove NAME")
    else:
        print("No node is waiting to switch to the new CAs.")


def run_rotate_ca(options: argparse.Namespace) -> None:
    """Start or finish a CA rotation, and wait for the servers."""
    from edgekube.config.joining.authority_history import authorities  # noqa: PLC0415
    from edgekube.install.local import user_kubeconfig  # noqa: PLC0415 - needed only on a server

    paths = _local_server(options)
    options = argparse.Namespace(**vars(options) | {"kubeconfig": str(paths.kubeconfig)})
    try:
        rotation = _request(options, "finish" if options.finish else "rotate-ca")
    except Conflict:
        if options.finish or options.overlap:
            raise
        # A server that was stolen during a rotation has the new keys of that rotation too.
        print("Another rotation is in progress. It is completed first, and its keys are replaced too.")
        print("If you interrupt this command, run it again.", flush=True)
        _wait(options, _request(options, "finish"), phases=("complete",), advice=REPEAT_ADVICE)
        rotation = _request(options, "rotate-ca")
    print("The servers now restart one at a time. They continue if you interrupt this command.", flush=True)
    has_overlap = options.overlap and not options.finish
    status = _wait(options, rotation, phases=("overlap", "complete") if has_overlap else ("complete",))
    for file in user_kubeconfig.refresh(paths, authorities(paths.api_authority)):
        print(f"updated the credentials in {file}")
    if has_overlap:
        overlap = format_duration(options.overlap)
        print(f"The servers use the new CAs, and accept the old credentials for {overlap}.")
        print("To end that period earlier, run: sudo edgekube admin certificate rotate-ca --finish")
    else:
        print("The rotation is complete. The old certificates and tokens are refused.")
    _print_waiting(status["waitingNodes"])
    print("Replace each copy of the kubeconfig with the output of: sudo edgekube user kubeconfig")
    print("The backup key has changed. Keep the old one for earlier backups of the server.")
    print("Store the new key outside the cluster: sudo edgekube backup key")


def _request(options: argparse.Namespace, action: str) -> str:
    """Request that the servers start or finish a rotation, and return the ID of that rotation."""
    with open_server_session(options) as session:
        body = {"overlapSeconds": options.overlap}
        return str(session.client.send("POST", f"{CERTIFICATES_PATH}/{action}", body)["rotation"])


def _local_server(options: argparse.Namespace) -> ServerPaths:
    """Return the paths of the server on this machine, whose kubeconfig stays valid during a rotation."""
    advice = "rotate-ca must run on a server, because it invalidates every copy of the kubeconfig"
    try:
        paths = ServerPaths(server_directory(options.data_dir, options.kubeconfig))
        paths.kubeconfig.read_bytes()
    except PermissionError as error:
        raise UsageError(f"only root can read the server's kubeconfig. Run: {repeat_with_sudo()}") from error
    except (UsageError, OSError) as error:
        raise UsageError(f"{advice}: {error}") from error
    return paths


def _wait(
    options: argparse.Namespace, rotation: str, *, phases: Sequence[str], advice: str = FOLLOW_ADVICE
) -> dict[str, Any]:
    """Print the servers' progress until all are in one of `phases`, and return the last status."""
    shown = ""
    # A restarting server also replaces the kubeconfig, so the old credentials may be refused.
    for attempt in poll(options.timeout, interval=POLL_SECONDS, note=advice, tolerated=(EdgekubeError,)):
        with attempt:
            status = _status(options)
            servers = status["servers"]
            if shown != (shown := _phases(servers)):
                print(shown, flush=True)
            if all(
                each["isReady"] and each["rotation"] == rotation and each["phase"] in phases
                for each in servers
            ):
                return status
    raise UsageError(f"timed out waiting for the servers. {advice}")
