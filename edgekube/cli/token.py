"""Implement `edgekube token`, which creates, lists and deletes join tokens."""

import argparse
import hashlib
import ssl
from contextlib import suppress
from datetime import timedelta

from edgekube.api.edge import node_names
from edgekube.api.edge.board_annotations import KEY_ANNOTATION
from edgekube.api.edge.join_tokens import (
    NODE_NAMES,
    SERIALS,
    SERVER_TOKEN_SECONDS,
    SUCCEEDS,
    USED_BY,
    USES,
    TokenTerms,
)
from edgekube.api.errors import Forbidden, NotFound
from edgekube.api.helpers.annotations import annotations_of
from edgekube.cli.admin import etcd
from edgekube.cli.commands import Command
from edgekube.cli.names import not_found
from edgekube.cli.output import add_output, print_records
from edgekube.cli.parsing import UsageError, add_duration, describe
from edgekube.cli.session import Session
from edgekube.lib.clock import format_time, utcnow

SECRETS = "/api/v1/namespaces/kube-system/secrets"
AGENT_TOKEN_SECONDS = 86400.0
SUBCOMMANDS = (
    Command("add", "create a join token and print it"),
    Command("list", "list the join tokens"),
    Command("remove", "delete a join token"),
    Command("ca-hash", "print a join token that has no secret"),
)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube token`."""
    describe(
        parser,
        """
        A join token identifies the cluster to a new board, and lets the board join without your approval.
        Pass it to `edgekube install` or `edgekube node prepare` with `--token-file`.
        """,
        examples="""
        # Create a token for one board
        edgekube token add --ttl 1h --uses 1 > token

        # List the tokens
        edgekube token list
        """,
    )


def add_add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube token add` and add its arguments."""
    describe(
        parser,
        """
        Anyone who has the token can add a node, so limit its lifetime and its uses. The token is printed
        only once.
        """,
        examples="""
        # Create a token for ten boards that is valid for a week
        edgekube token add --ttl 7d --uses 10 > token

        # Create a token for one spare board that never expires
        edgekube token add --ttl 0 --serial 10000000c0ffee00

        # Create a token for another server
        edgekube token add --role server
        """,
    )
    add_duration(
        parser,
        "--ttl",
        text="how long the join token is valid. With 0, an agent token never expires (default: `24h`, or "
        "`15m` with `--role server`)",
    )
    parser.add_argument(
        "--uses",
        type=int,
        metavar="NUMBER",
        help=(
            "how many boards may join with the token (default: the number of boards in `--node-name` or "
            "`--serial`, 1 with `--role server`, otherwise unlimited)"
        ),
    )
    parser.add_argument(
        "--node-name",
        action="append",
        default=[],
        metavar="NAME",
        help="allow only the board with this name to join with the token. It can be the name of a node "
        "that you have already removed (default: any name that no node has had)",
    )
    parser.add_argument(
        "--serial",
        action="append",
        default=[],
        metavar="NUMBER",
        help="allow only the board with this serial number to join with the token (default: any board)",
    )
    parser.add_argument(
        "--role",
        choices=("agent", "server"),
        default="agent",
        help=(
            "the role of the machines that join with the token. A machine that joins as a server "
            "receives all keys of the cluster"
        ),
    )
    parser.add_argument(
        "--description",
        default="made by edgekube token add",
        metavar="TEXT",
        help="a note about the token's purpose",
    )


def add_list(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube token list`."""
    describe(
        parser,
        """
        The table shows when each token expires and how often it was used, but not its secret. Expired
        tokens stay in the list for 90 days.
        """,
        examples="""
        # List the tokens
        edgekube token list
        """,
    )
    add_output(parser)


def add_remove(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube token remove` and add its arguments."""
    describe(
        parser,
        """
        No more boards can join with the token. Nodes that have already joined with it stay in the cluster.
        """,
        examples="""
        # Delete a token
        edgekube token remove k3x9ab
        """,
    )
    parser.add_argument("id", help="the whole token, or its ID from `edgekube token list`")


def add_ca_hash(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube token ca-hash`."""
    describe(
        parser,
        """
        This token holds only the hash of the cluster's CA. A board that uses it trusts only this cluster,
        and waits until you run `edgekube node approve`. Use it to keep secrets off SD cards.
        """,
        examples="""
        # Save the token in a file
        edgekube token ca-hash > token
        """,
    )


def run_add(session: Session, options: argparse.Namespace) -> None:
    """Create a join token and print it."""
    print((_create_for_server if options.role == "server" else _create)(session, options))


def run_ca_hash(session: Session, _options: argparse.Namespace) -> None:
    """Print a join token that holds only the hash of the cluster's CA."""
    print(f"edge1::{authority_hash(session)}")


def run_remove(session: Session, options: argparse.Namespace) -> None:
    """Delete a join token."""
    # A whole token has the form edge1::HASH::ID.SECRET.
    token_id = options.id.rpartition("::")[2].partition(".")[0].removeprefix("bootstrap-token-")
    try:
        session.client.request("DELETE", f"{SECRETS}/bootstrap-token-{token_id}")
    except NotFound as error:
        raise not_found("token", token_id, (each["id"] for each in _list(session))) from error
    print(f'token "{token_id}" deleted')


def run_list(session: Session, options: argparse.Namespace) -> None:
    """List the join tokens."""
    print_records(options, _list(session), empty="There are no join tokens.")


def _list(session: Session) -> list[dict[str, str]]:
    return [
        _record(TokenTerms.parse(item.get("data") or {}), is_deleted="deletionTimestamp" in item["metadata"])
        for item in session.get(SECRETS, fieldSelector="type=bootstrap.kubernetes.io/token")["items"]
    ]


def _create_for_server(session: Session, options: argparse.Namespace) -> object:
    if options.node_name or options.serial:
        raise UsageError("--node-name and --serial apply only to agent tokens. Omit them with --role server")
    if options.ttl == 0:
        raise UsageError("--ttl 0: a server token must expire. Pass a duration, such as --ttl 1h")
    terms = {
        "seconds": options.ttl or SERVER_TOKEN_SECONDS,
        "uses": 1 if options.uses is None else options.uses,
        "description": options.description,
    }
    return etcd.call(session, "tokens", terms)


def _create(session: Session, options: argparse.Namespace) -> object:
    import msgspec  # noqa: PLC0415 - only needed here

    from edgekube.config.joining.join_tokens import JoinToken, build_token_secret  # noqa: PLC0415 - only needed here

    token = JoinToken.new(authority_hash(session))
    seconds = AGENT_TOKEN_SECONDS if options.ttl is None else options.ttl
    expires = format_time(utcnow() + timedelta(seconds=seconds)) if seconds else ""
    removed = filter(None, (_removed_holder(session, name) for name in options.node_name))
    terms = {**_terms(options), SUCCEEDS: ",".join(removed)}
    secret = build_token_secret(token, description=options.description, expiration=expires, terms=terms)
    session.client.send("POST", SECRETS, msgspec.to_builtins(secret))
    return token


def _removed_holder(session: Session, name: str) -> str:
    """Return the UID of the join request of the removed node with this name, or "" if there is none."""
    with suppress(NotFound, Forbidden):
        path = f"/api/v1/namespaces/{node_names.NAMESPACE}/configmaps/{node_names.PREFIX}{name}"
        record = session.get(path).get("data", {})
        return "" if key_of_node(session, name) else str(record.get(node_names.REQUEST, ""))
    return ""


def key_of_node(session: Session, name: str) -> str:
    """Return the key of the board that holds a node name, or "" if no board holds it."""
    with suppress(NotFound):
        return annotations_of(session.get(f"/api/v1/nodes/{name}")).get(KEY_ANNOTATION, "")
    return ""


def current_authority(session: Session) -> bytes:
    """Return the PEM certificates that a new user or a new board must trust.

    This is normally the CA in the caller's kubeconfig, which may belong to a proxy. If a rotation has
    replaced that CA, it is the server's current CA, because the former key may have been stolen.
    """
    from edgekube.config.joining.authority_history import CERTIFICATE  # noqa: PLC0415 - only needed here
    from edgekube.config.membership import AUTHORITY_PATH  # noqa: PLC0415 - only needed here

    own = session.client.config.authority
    with suppress(NotFound):
        # The server lists its current CA first, followed by the former ones.
        published: list[bytes] = CERTIFICATE.findall(session.client.request("GET", AUTHORITY_PATH))
        if any(b"".join(former.split()) in b"".join(own.split()) for former in published[1:]):
            return published[0]
    return own


def authority_hash(session: Session) -> str:
    """Return the SHA-256 hash of the current server CA, which identifies the cluster to boards.

    Raises:
        UsageError: The kubeconfig has no CA certificate.
    """
    authority = current_authority(session)
    if not authority:
        raise UsageError(
            "the kubeconfig has no certificate-authority. Boards need the hash of that CA "
            "certificate to identify the cluster"
        )
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(authority.decode())).hexdigest()


def _terms(options: argparse.Namespace) -> dict[str, str]:
    names, serials = (
        [each for word in words for each in word.split(",")] for words in (options.node_name, options.serial)
    )
    if not all((*names, *serials)):
        raise UsageError("--node-name and --serial must not be empty")
    if options.uses is not None and options.uses < 1:
        raise UsageError("--uses must be at least 1. Omit it to allow any number of boards")
    uses = options.uses or len(names or serials)
    return {USES: str(uses or ""), NODE_NAMES: ",".join(names), SERIALS: ",".join(serials)}


def _record(terms: TokenTerms, *, is_deleted: bool) -> dict[str, str]:
    reason, _ = terms.unusable_reason(utcnow().timestamp()) or ("Active", "")
    return {
        "id": terms.id,
        "status": "Deleted" if is_deleted else reason.removeprefix("Token"),
        "expires": terms.fields.get("expiration") or "never",
        "uses": "unlimited" if terms.uses is None else f"{len(terms.listed(USED_BY))}/{terms.uses}",
        "boards": ",".join((*terms.listed(NODE_NAMES), *terms.listed(SERIALS))) or "any",
        "description": terms.fields.get("description", ""),
    }
