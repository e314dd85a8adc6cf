"""`edgekube board remove`: delete a board's Node, which ends its session and revokes its certificates."""

import argparse
import contextlib

from edgekube.api.edge.boards import KEY_ANNOTATION, TOKEN_ANNOTATION
from edgekube.api.errors import Forbidden, NotFound
from edgekube.cli.cluster.token import SECRETS
from edgekube.cli.parsing import UsageError, node_name
from edgekube.cli.session import Session, open_server_session


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("names", nargs="+", type=node_name, metavar="NAME")
    parser.add_argument("--ignore-not-found", action="store_true", help="succeed if there is no such board")
    parser.add_argument(
        "--revoke-token",
        action="store_true",
        help="first delete the join token that it came with, by which a thief would be back at once",
    )
    parser.epilog = (
        "The board need not be reachable. One that still runs is not told to stop its pods: "
        "move them first, with `edgekube drain NAME --ignore-daemonsets`."
    )


def run(options: argparse.Namespace) -> int:
    """Remove the boards."""
    if not all(options.names):
        raise UsageError("a board's name may not be empty")
    with open_server_session(options) as session:
        for name in options.names:
            try:
                if options.revoke_token:
                    _revoke_token(session, name)
                _remove(session, name)
            except NotFound:
                if not options.ignore_not_found:
                    raise
    return 0


def _revoke_token(session: Session, name: str) -> None:
    metas = (node["metadata"] for node in session.get("/api/v1/nodes")["items"])
    tokens = {meta["name"]: meta.get("annotations", {}).get(TOKEN_ANNOTATION) for meta in metas}
    if not (token := tokens.pop(name, None)):
        return
    with contextlib.suppress(NotFound):
        session.client.request("DELETE", f"{SECRETS}/bootstrap-token-{token}")
    print(f'join token "{token}" revoked')
    if others := [other for other, own in tokens.items() if own == token]:
        print(f"Check that you know the boards that joined with it, too: {', '.join(others)}")


def _remove(session: Session, name: str) -> None:
    path = f"/api/v1/nodes/{name}"
    meta = session.get(path)["metadata"]
    if meta.get("finalizers"):
        # They keep the Node for a while; they must not keep the board in.
        patch = {"metadata": {"annotations": {KEY_ANNOTATION: None}}}
        session.client.send("PATCH", path, patch, content_type="application/merge-patch+json")
    session.client.request("DELETE", path)
    print(f'board "{name}" removed')
    if token := meta.get("annotations", {}).get(TOKEN_ANNOTATION):
        with contextlib.suppress(NotFound, Forbidden):
            session.get(f"{SECRETS}/bootstrap-token-{token}")
            print(f"Its join token may still be on its card. To revoke it: edgekube token delete {token}")
