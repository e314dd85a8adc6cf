"""Implement `edgekube node remove`, which deletes a board's Node object.

Deleting the Node closes the board's MQTT session and revokes its certificates.
"""

import argparse
import contextlib

from edgekube.api.edge.board_annotations import KEY_ANNOTATION, TOKEN_ANNOTATION
from edgekube.api.edge.join_tokens import NODE_NAMES, SECRET_TYPE, TokenTerms
from edgekube.api.errors import Forbidden, NotFound
from edgekube.cli.confirmation import add_yes, confirm
from edgekube.cli.names import get_object, node_name
from edgekube.cli.node.stranded_volumes import find_stranded, stranded_table
from edgekube.cli.parsing import describe
from edgekube.cli.session import Session
from edgekube.cli.token import SECRETS


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The board does not have to be reachable. A board that is still running does not stop its pods, so
        move them first with `edgekube drain NAME --ignore-daemonsets`.

        If the board holds the data of local volumes, the command lists the possible loss of each one and
        prompts for confirmation.
        """,
        examples="""
        # Move the pods of a board, and remove it
        edgekube drain pi2 --ignore-daemonsets
        edgekube node remove pi2

        # Remove a stolen board
        edgekube node remove pi2 --revoke-token
        """,
    )
    parser.add_argument(
        "names",
        nargs="+",
        type=node_name,
        metavar="NAME",
        help="the names of the nodes to remove",
    )
    parser.add_argument(
        "--ignore-not-found", action="store_true", help="succeed even if the board does not exist"
    )
    add_yes(parser)
    parser.add_argument(
        "--revoke-token",
        action="store_true",
        help=(
            "first delete the board's join token and the tokens that are only for its name, so that a stolen "
            "board cannot use them to join again"
        ),
    )


def run(session: Session, options: argparse.Namespace) -> None:
    """Remove the named boards from the cluster."""
    for name in () if options.ignore_not_found else options.names:
        get_object(session, "/api/v1/nodes", what="node", name=name)
    if stranded := find_stranded(session, options.names):
        print(stranded_table(stranded), flush=True)
        confirm(
            options,
            "The cluster loses access to the data of these volumes on the removed boards.\n"
            "If a board still works, first run `edgekube volume move CLAIM -n NAMESPACE` for each volume.\n"
            "Otherwise, disconnect its power, because a volume with a copy starts on its standby node.\n"
            "That happens at any age of the copy, even if a backup is newer.\n"
            "Set-aside, unclaimed and retained data does not move. Keep the disk if you need it.",
        )
    for name in options.names:
        try:
            if options.revoke_token:
                _revoke_token(session, name)
                _revoke_tokens_for_name(session, name)
            _remove(session, name)
        except NotFound:
            if not options.ignore_not_found:
                raise


def _revoke_token(session: Session, name: str) -> None:
    metas = (node["metadata"] for node in session.get("/api/v1/nodes")["items"])
    tokens = {meta["name"]: meta.get("annotations", {}).get(TOKEN_ANNOTATION) for meta in metas}
    if not (token := tokens.pop(name, None)):
        return
    with contextlib.suppress(NotFound):
        session.client.request("DELETE", f"{SECRETS}/bootstrap-token-{token}")
    print(f'join token "{token}" revoked')
    if others := [other for other, own in tokens.items() if own == token]:
        print(
            "These boards also joined with the revoked token and are still in the cluster. "
            f"Remove any that you do not recognize: {', '.join(others)}"
        )


def _revoke_tokens_for_name(session: Session, name: str) -> None:
    """Delete the join tokens that admit only this node name.

    A compromised board can hold such a token without having used it. For example, the Ansible playbooks send
    a new one to each host that reports that it has not joined.
    """
    for secret in session.get(SECRETS, fieldSelector=f"type={SECRET_TYPE}")["items"]:
        terms = TokenTerms.parse(secret.get("data") or {})
        if terms.listed(NODE_NAMES) == (name,):
            with contextlib.suppress(NotFound):
                session.client.request("DELETE", f"{SECRETS}/{secret['metadata']['name']}")
            print(f'join token "{terms.id}" revoked')


def _remove(session: Session, name: str) -> None:
    path = f"/api/v1/nodes/{name}"
    meta = session.get(path)["metadata"]
    if meta.get("finalizers"):
        # Finalizers delay the Node's deletion. Remove the key so that the board loses access immediately.
        patch = {"metadata": {"annotations": {KEY_ANNOTATION: None}}}
        session.patch(path, patch)
    # The policy distinguishes this request from that of a cloud controller, which may not delete boards.
    session.client.send("DELETE", path, {"propagationPolicy": "Background"})
    print(f'board "{name}" removed')
    if token := meta.get("annotations", {}).get(TOKEN_ANNOTATION):
        with contextlib.suppress(NotFound, Forbidden):
            session.get(f"{SECRETS}/bootstrap-token-{token}")
            print(
                "The board's join token may still be on its SD card. To revoke it: edgekube token "
                f"remove {token}"
            )
