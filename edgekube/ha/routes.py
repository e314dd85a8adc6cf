"""The API server's routes about servers: their list, their tokens, joining and leaving."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import msgspec

from edgekube.api.errors import BadRequest, Forbidden, ServiceUnavailable
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.serving.server import ExtraRoute
from edgekube.config.paths import SERVERS_PATH
from edgekube.ha.joining import ServerJoinAnswer, ServerJoinRequest
from edgekube.ha.peer_service import PeerService
from edgekube.ha.roster import Roster
from edgekube.ha.server_tokens import ServerTokenRequest, ServerTokens
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.store.base import StoreUnavailable
from edgekube.store.etcd.election import Election


def server_routes(
    roster: Roster, tokens: ServerTokens, *, election: Election, peers: PeerService
) -> Mapping[str, ExtraRoute]:
    """Return the routes by `METHOD /path`."""

    async def describe(_nothing: None) -> object:
        return {"members": await roster.describe()}

    async def join(request: ServerJoinRequest) -> ServerJoinAnswer:
        await tokens.check(request.token)
        return await roster.admit(request)

    async def leave(name: str) -> object:
        own = election.identity
        # The lease of a server that has just left lives on for some seconds.
        others = [each for each in election.alive if each != own and each in election.known]
        if others and name in {own.name, own.address}:
            # Its own member would be gone before the work is done.
            await peers.ask(others[0], "leave", argument=name, returns=object)
        else:
            await roster.remove(name)
        return {}

    return {
        f"GET {SERVERS_PATH}": _for_administrators(_route(None, describe)),
        f"POST {SERVERS_PATH}/tokens": _for_administrators(_route(ServerTokenRequest, tokens.create)),
        f"POST {SERVERS_PATH}/leave": _for_administrators(_route(str, leave)),
        f"POST {SERVERS_PATH}/join": _route(ServerJoinRequest, join),
    }


def _route(shape: Any, answer: Callable[[Any], Awaitable[object]]) -> ExtraRoute:
    async def route(body: bytes, _headers: Mapping[str, str], _user: User | None) -> tuple[int, str, bytes]:
        try:
            return (
                200,
                "application/json",
                msgspec.json.encode(await answer(shape and decode_json(body, shape))),
            )
        except MalformedData as error:
            raise BadRequest(str(error)) from error
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error

    return route


def _for_administrators(route: ExtraRoute) -> ExtraRoute:
    async def guarded(body: bytes, headers: Mapping[str, str], user: User | None) -> tuple[int, str, bytes]:
        if user is None or MASTERS not in user.groups:
            raise Forbidden(f"only {MASTERS} may manage servers")
        return await route(body, headers, user)

    return guarded
