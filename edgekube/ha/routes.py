"""Define the API routes that list servers, create server tokens, and let servers join and leave."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from edgekube.api.errors import BadRequest, Forbidden, ServiceUnavailable
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.serving.server import ExtraRoute
from edgekube.config.paths import SERVERS_PATH
from edgekube.ha.joining import ServerJoinAnswer, ServerJoinRequest
from edgekube.ha.member_manager import Roster
from edgekube.ha.peer_service import PeerService
from edgekube.ha.server_tokens import ServerTokenRequest, ServerTokens
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd.election import Election


def server_routes(
    roster: Roster, tokens: ServerTokens, *, election: Election, peers: PeerService
) -> Mapping[str, ExtraRoute]:
    """Return the API routes that manage servers, keyed by `METHOD /path`.

    Args:
        roster: Adds, lists and removes servers.
        tokens: Creates and verifies server join tokens.
        election: The leader election, which tracks the running servers.
        peers: Calls other servers. When this server is to be removed, another server must do the removal.
    """

    async def describe(_nothing: None) -> object:
        return {"members": await roster.describe()}

    async def join(request: ServerJoinRequest) -> ServerJoinAnswer:
        await tokens.check(request.token)
        return await roster.admit(request)

    async def leave(name: str) -> object:
        own = election.identity
        # A server that has just left still appears alive until its lease expires a few seconds later.
        others = [each for each in election.alive if each != own and each in election.known]
        if others and name in {own.name, own.address}:
            # Another server must do the removal, because this server's etcd member would stop halfway.
            await peers.call(others[0], "leave", argument=name, returns=object)
        else:
            await roster.remove(name)
        return {}

    return {
        f"GET {SERVERS_PATH}": _for_administrators(_route(None, describe)),
        f"POST {SERVERS_PATH}/tokens": _for_administrators(_route(ServerTokenRequest, tokens.create)),
        f"POST {SERVERS_PATH}/leave": _for_administrators(_route(str, leave)),
        f"POST {SERVERS_PATH}/join": _route(ServerJoinRequest, join),
    }


def _route(shape: Any, handler: Callable[[Any], Awaitable[object]]) -> ExtraRoute:
    """Create a route that decodes the JSON body as `shape`, calls the handler and encodes the result."""

    async def route(body: bytes, _headers: Mapping[str, str], _user: User | None) -> tuple[int, str, bytes]:
        try:
            return (
                200,
                "application/json",
                msgspec.json.encode(await handler(shape and decode_json(body, shape))),
            )
        except MalformedData as error:
            raise BadRequest(str(error)) from error
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error

    return route


def _for_administrators(route: ExtraRoute) -> ExtraRoute:
    async def guarded(body: bytes, headers: Mapping[str, str], user: User | None) -> tuple[int, str, bytes]:
        if user is None or MASTERS not in user.groups:
            raise Forbidden(f"only {MASTERS} may manage servers. Use the credentials of a user in that group")
        return await route(body, headers, user)

    return guarded
