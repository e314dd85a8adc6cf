"""Define the API routes that list servers, create server tokens, and let servers join and leave."""

import time
from collections.abc import Sequence

from edgekube.api.edge.join_tokens import SECRET_PREFIX
from edgekube.api.errors import TooManyRequests
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import TOKEN_ID_ANNOTATION, Audience, Route, json_body, json_response
from edgekube.apiserver.store.etcd.election import Election
from edgekube.config.paths import SERVERS_PATH
from edgekube.lib.net.connection_limit import network_of
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket
from edgekube.server.ha.joining import ServerJoinRequest
from edgekube.server.ha.member_manager import Roster
from edgekube.server.ha.peer_service import PeerService
from edgekube.server.ha.server_tokens import ServerTokenRequest, ServerTokens

SERVER_ANNOTATION = "edgekube.io/server"
"""The audit annotation with the name of the server that joins or leaves."""


def server_routes(
    roster: Roster, tokens: ServerTokens, *, election: Election, peers: PeerService
) -> Sequence[Route]:
    """Return the API routes that manage servers.

    Args:
        roster: Adds, lists and removes servers.
        tokens: Creates and verifies server join tokens.
        election: The leader election, which tracks the running servers.
        peers: Calls other servers. When this server is to be removed, another server must do the removal.
    """
    # There is no limit for all addresses together, because an attacker could use it to keep servers out.
    join_limit = SourceBuckets(TokenBucket(2.0, 30))

    async def describe(_request: Request) -> Response:
        return json_response({"members": await roster.describe()})

    async def create_token(request: Request) -> Response:
        return json_response(await tokens.create(json_body(request, ServerTokenRequest)))

    async def join(request: Request) -> Response:
        if not join_limit.take(network_of(request.peer), time.monotonic()):
            raise TooManyRequests(
                "too many requests to join as a server. Try again in a moment", retry_after=1
            )
        joining = json_body(request, ServerJoinRequest)
        request.audit_annotations[SERVER_ANNOTATION] = joining.name
        secret = await tokens.check(joining, request.peer)
        request.audit_annotations[TOKEN_ID_ANNOTATION] = secret.metadata.name.removeprefix(SECRET_PREFIX)
        # A mistake in the new server's flags must not use up its token.
        roster.check(joining)
        await tokens.redeem(joining, request.peer)
        answer = await roster.admit(joining)
        tokens.record_use(secret, joining, source=request.peer)
        return json_response(answer)

    async def leave(request: Request) -> Response:
        name = json_body(request, str)
        request.audit_annotations[SERVER_ANNOTATION] = name
        await tokens.revoke_used_by(name)
        own = election.identity
        # A server that has just left still appears alive until its lease expires a few seconds later.
        others = [each for each in election.alive if each != own and each in election.known]
        if others and name in {own.name, own.address}:
            # Another server must do the removal, because this server's etcd member would stop halfway.
            await peers.call(others[0], "leave", argument=name, returns=object)
        else:
            await roster.remove(name)
        return json_response({})

    return (
        Route("GET", SERVERS_PATH, handler=describe, allow=Audience.ADMINISTRATORS),
        Route("POST", f"{SERVERS_PATH}/tokens", handler=create_token, allow=Audience.ADMINISTRATORS),
        Route("POST", f"{SERVERS_PATH}/leave", handler=leave, allow=Audience.ADMINISTRATORS),
        Route("POST", f"{SERVERS_PATH}/join", handler=join, allow=Audience.EVERYONE, is_cancelable=True),
    )
