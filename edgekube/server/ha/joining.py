"""Join this server to an existing multi-server control plane.

A server joins with a token the first time. If it later loses its etcd data, it rejoins with its peer
certificate.
"""

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import Annotated, Any, TypeVar

import msgspec

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.peers import call_peer
from edgekube.config.joining.client import JoinRefused, ServerUnavailable, fetch_authority, post
from edgekube.config.joining.join_tokens import JoinToken
from edgekube.config.options import ServerOptions
from edgekube.config.paths import SERVERS_PATH, ServerPaths
from edgekube.lib.filesystem.checked import remove_mirrored
from edgekube.lib.filesystem.files import erase, write_atomic
from edgekube.lib.net.tls import ignore_dates
from edgekube.lib.tasks import gather
from edgekube.server.ha.state import (
    MembershipError,
    MemberState,
    own_name,
    peer_tls,
    save_state,
    set_etcd_data_aside,
    settings_of,
)
from edgekube.server.security.server_files import AUTHORITIES, HISTORY_FILES, ROTATION, write_file
from edgekube.server.security.shared_revocations import merge_records

log = logging.getLogger(__name__)

T = TypeVar("T")
RETRY_SECONDS = 1.0
CALL_TIMEOUT_SECONDS = 2.0
JOIN_TIMEOUT_SECONDS = 30.0
MAX_RESPONSE_BYTES = 16 << 20
SHARED_FILES = (
    *(f"tls/{name}-ca.{part}" for name in AUTHORITIES for part in ("key", "crt")),
    "tls/service-account.key",
    "admin-token",
    "node-token",
    "backup.key",
    "encryption-config.json",
    "mosquitto/boards.json",
)
"""The files that a new server receives, relative to the data directory.

The last one records the nodes that were removed.
"""
ROTATION_FILES = (*HISTORY_FILES, ROTATION)
"""The files that a new server also receives, if a CA rotation has created them."""


class ServerJoinRequest(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A new server's request to join the control plane.

    `settings` holds the cluster-wide settings that the new server's command-line flags specify.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9][a-z0-9.-]{0,52}\Z")]
    address: Annotated[str, msgspec.Meta(pattern=r"\A[!-~]{0,253}\Z")]
    settings: dict[str, Any]
    is_external: bool
    token: str = ""
    attempt: str = ""
    """The joining server's random secret, with which it can repeat a request that used up its token."""


class ServerJoinAnswer(msgspec.Struct, frozen=True):
    """The response to a server that joins the control plane.

    `state` is the new server's record of its etcd membership. `files` holds the contents of the files that
    all servers share, by name.
    """

    state: MemberState
    files: dict[str, bytes]


async def join(options: ServerOptions, previous: MemberState | None) -> MemberState:
    """Join the control plane, retrying until an existing server accepts the request.

    The membership state and the shared files in the response are saved to disk.

    Args:
        options: This server's options.
        previous: This server's earlier state if it is rejoining, or None to join with a server join token.

    Raises:
        MembershipError: The join token is missing, or the request was rejected.
    """
    paths = ServerPaths(options.data_dir)
    last_error = ""
    request = ServerJoinRequest(
        name=previous.name if previous else own_name(options),
        address=options.advertise,
        settings=settings_of(options),
        is_external=bool(options.store),
    )
    while True:
        try:
            answer = await (
                _join_with_certificate(paths, previous, request)
                if previous
                else asyncio.to_thread(_join_with_token, options, request)
            )
            break
        except (StoreUnavailable, ServerUnavailable) as error:
            if last_error != (last_error := str(error)):
                log.warning("waiting to join the cluster: %s", last_error)
        await asyncio.sleep(RETRY_SECONDS)
    set_etcd_data_aside(paths)
    merge_records(paths.root, answer.files)
    for name in SHARED_FILES:
        write_file(paths.root, name, answer.files[name])
    for name in ROTATION_FILES:
        if name in answer.files:
            write_file(paths.root, name, answer.files[name])
        else:
            remove_mirrored(paths.root / name)
    log.info("joined the cluster as %s", answer.state.name)
    state = save_state(paths, answer.state)
    with suppress(FileNotFoundError):
        erase(paths.join_attempt)
    return state


async def call_server(
    paths: ServerPaths, endpoint: tuple[str, int], *, method: str, returns: type[T]
) -> T | None:
    """Call a method without arguments on one specific server.

    Args:
        paths: The paths of this server's files, which include its peer certificate.
        endpoint: The address and peer port of the other server.
        method: The name of the remote method.
        returns: The type of the result.

    Returns:
        The result, or None if the server does not respond.

    Raises:
        OSError: This server has no peer certificate.
    """
    # Ignore certificate dates. Otherwise, a wrong local clock would make all peers seem offline.
    context = ignore_dates(peer_tls(paths).context())
    try:
        return await call_peer(
            endpoint, context, method=method, argument=None, returns=returns, seconds=CALL_TIMEOUT_SECONDS
        )
    except StoreUnavailable:
        return None


async def peer_generations(paths: ServerPaths, state: MemberState) -> dict[str, int]:
    """Return the cluster generation that each responding server reports, keyed by address.

    The generation is a counter that increases whenever the etcd cluster is reset or restored from a snapshot.
    """
    answers = await gather(
        *(
            call_server(paths, (each, state.peer_port), method="generation", returns=int)
            for each in state.peers
        )
    )
    return {each: answer for each, answer in zip(state.peers, answers, strict=True) if answer is not None}


async def fetch_revocations(paths: ServerPaths, state: MemberState) -> None:
    """Record the revocations that the responding servers recorded while this server was not running."""
    answers = await gather(
        *(
            call_server(paths, (each, state.peer_port), method="revocations", returns=dict[str, bytes])
            for each in state.peers
        )
    )
    try:
        for files in filter(None, answers):
            merge_records(paths.root, files)
    except OSError as error:
        # A full disk must not stop the server. Its next start tries again.
        log.warning("cannot save the other servers' records of revoked credentials: %s", error)


async def is_superseded(paths: ServerPaths, state: MemberState) -> bool:
    """Return True if another server reset or restored etcd after this server saved `state`.

    `state` is this server's record of its etcd membership.
    """
    if state.is_superseded:
        return True
    return max((await peer_generations(paths, state)).values(), default=0) > state.generation


async def _join_with_certificate(
    paths: ServerPaths, state: MemberState, request: ServerJoinRequest
) -> ServerJoinAnswer:
    """Rejoin the control plane, authenticating with this server's existing peer certificate.

    Each reset or restore of the etcd cluster increases a generation number. The join request is sent only to
    the servers with the highest generation, so that it does not reach a server that missed a reset or
    restore.
    """
    generations = await peer_generations(paths, state)
    oldest = state.generation + 1 if state.is_superseded else state.generation
    newest = max([oldest, *generations.values()])
    failures = []
    for address in [address for address, generation in generations.items() if generation == newest]:
        try:
            return await call_peer(
                (address, state.peer_port),
                peer_tls(paths).context(),
                method="join",
                argument=request,
                returns=ServerJoinAnswer,
                seconds=JOIN_TIMEOUT_SECONDS,
            )
        except StoreUnavailable as error:
            failures.append(f"{address}: {error}")
    causes = "; ".join(failures) or f"none of the other servers responds ({', '.join(state.peers)})"
    raise StoreUnavailable(f"cannot rejoin the control plane: {causes}")


def _join_with_token(options: ServerOptions, request: ServerJoinRequest) -> ServerJoinAnswer:
    if options.token_file is None:
        raise MembershipError(
            "--server requires --token-file, with a token from `edgekube token add --role server`"
        )
    token = JoinToken.read(options.token_file)
    attempt = _attempt(ServerPaths(options.data_dir))
    body = msgspec.json.encode(msgspec.structs.replace(request, token=str(token), attempt=attempt))
    try:
        authority = fetch_authority(options.server, token.authority)
        answer = post(
            options.server, authority, path=f"{SERVERS_PATH}/join", body=body, limit=MAX_RESPONSE_BYTES
        )
    except JoinRefused as error:
        raise MembershipError(f"{options.server}: {error}") from error
    return msgspec.json.decode(answer, type=ServerJoinAnswer)


def _attempt(paths: ServerPaths) -> str:
    """Return this server's retry secret, which is saved first so that a power cut cannot waste the token."""
    with suppress(FileNotFoundError):
        if saved := paths.join_attempt.read_bytes():
            return saved.hex()
    write_atomic(paths.join_attempt, attempt := secrets.token_bytes(16))
    return attempt.hex()
