"""A server's way into the cluster: with a token the first time, by its certificate when it has lost its data."""

import asyncio
import logging
from typing import Annotated, Any, TypeVar

import msgspec

from edgekube.config.options import ServerOptions
from edgekube.config.paths import SERVERS_PATH, ServerPaths
from edgekube.ha.state import (
    MembershipError,
    MemberState,
    own_name,
    peer_tls,
    save_state,
    set_etcd_data_aside,
    settings_of,
)
from edgekube.joining.node.client import JoinRefused, ServerAway, fetch_authority, post
from edgekube.lib.filesystem.files import write_changed
from edgekube.lib.net.tls import ignore_dates
from edgekube.security.join_tokens import JoinToken
from edgekube.store.base import StoreUnavailable
from edgekube.store.peers import ask_peer

log = logging.getLogger(__name__)

T = TypeVar("T")
RETRY_SECONDS = 1.0
ASK_SECONDS = 2.0
JOIN_SECONDS = 30.0
MAX_ANSWER_BYTES = 16 << 20
SHARED_FILES = (
    *(
        f"tls/{name}-ca.{part}"
        for name in ("server", "client", "broker", "front-proxy", "peer")
        for part in ("key", "crt")
    ),
    "tls/service-account.key",
    "admin-token",
    "node-token",
    "snapshot.key",
    "encryption-config.json",
    "mosquitto/boards.json",
)
"""What a new server gets of the data directory; the last file names the boards that were removed."""


class ServerJoinRequest(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A server's application; `settings` are those that it has flags for."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9][a-z0-9.-]{0,52}\Z")]
    address: str
    settings: dict[str, Any]
    is_external: bool
    token: str = ""


class ServerJoinAnswer(msgspec.Struct, frozen=True):
    """The new server's state, and SHARED_FILES."""

    state: MemberState
    files: dict[str, bytes]


async def join(options: ServerOptions, before: MemberState | None) -> MemberState:
    """Ask until a server has made this one a member, and save what it sent; raises MembershipError."""
    paths = ServerPaths(options.data_dir)
    said = ""
    request = ServerJoinRequest(
        name=before.name if before else own_name(options),
        address=options.advertise,
        settings=settings_of(options),
        is_external=bool(options.store),
    )
    while True:
        try:
            answer = await (
                _ask_peers(paths, before, request)
                if before
                else asyncio.to_thread(_ask_with_token, options, request)
            )
            break
        except (StoreUnavailable, ServerAway) as error:
            if said != (said := str(error)):
                log.warning("waiting to join the cluster: %s", said)
        await asyncio.sleep(RETRY_SECONDS)
    set_etcd_data_aside(paths)
    for name in SHARED_FILES:
        write_changed(paths.root / name, answer.files[name])
    (paths.broker / "revoked.crl").unlink(missing_ok=True)
    log.info("joined the cluster as %s", answer.state.name)
    return save_state(paths, answer.state)


async def ask_directly(
    paths: ServerPaths, endpoint: tuple[str, int], *, method: str, returns: type[T]
) -> T | None:
    """Return what a server says of itself, None if it does not answer; raises OSError without a certificate."""
    # With a wrong clock here, all others would else seem to be lost.
    context = ignore_dates(peer_tls(paths).context())
    try:
        return await ask_peer(
            endpoint, context, method=method, argument=None, returns=returns, seconds=ASK_SECONDS
        )
    except StoreUnavailable:
        return None


async def generations_of(paths: ServerPaths, state: MemberState) -> dict[str, int]:
    """Return the generations of the other servers that answer, by address."""
    answers = await asyncio.gather(
        *(
            ask_directly(paths, (each, state.peer_port), method="generation", returns=int)
            for each in state.peers
        )
    )
    return {each: answer for each, answer in zip(state.peers, answers, strict=True) if answer is not None}


async def is_superseded(paths: ServerPaths, state: MemberState) -> bool:
    """Tell whether the cluster was reset or restored on another server."""
    return max((await generations_of(paths, state)).values(), default=0) > state.generation


async def _ask_peers(paths: ServerPaths, state: MemberState, request: ServerJoinRequest) -> ServerJoinAnswer:
    generations = await generations_of(paths, state)
    newest = max([state.generation, *generations.values()])
    failure = StoreUnavailable(f"none of the servers {', '.join(state.peers)} answers")
    for address in [address for address, generation in generations.items() if generation == newest]:
        try:
            return await ask_peer(
                (address, state.peer_port),
                peer_tls(paths).context(),
                method="join",
                argument=request,
                returns=ServerJoinAnswer,
                seconds=JOIN_SECONDS,
            )
        except StoreUnavailable as error:
            failure = error
    raise failure


def _ask_with_token(options: ServerOptions, request: ServerJoinRequest) -> ServerJoinAnswer:
    if options.token_file is None:
        raise MembershipError(
            "--server needs --token-file, with what `edgekube token create --role server` printed"
        )
    token = JoinToken.read(options.token_file)
    body = msgspec.json.encode(msgspec.structs.replace(request, token=str(token)))
    try:
        authority = fetch_authority(options.server, token.authority)
        answer = post(
            options.server, authority, path=f"{SERVERS_PATH}/join", body=body, limit=MAX_ANSWER_BYTES
        )
    except JoinRefused as error:
        raise MembershipError(f"{options.server}: {error}") from error
    return msgspec.json.decode(answer, type=ServerJoinAnswer)
