"""Prevent a server from creating a second cluster next to an existing one.

Two such clusters would both accept writes at the same virtual IP.
"""

import asyncio
import logging
from contextlib import suppress

import msgspec

from edgekube.config.joining import trust
from edgekube.config.joining.join_tokens import InvalidToken, JoinToken
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.net.hosts import url_host
from edgekube.lib.tasks import time_limit
from edgekube.server.ha.joining import is_superseded
from edgekube.server.ha.state import MembershipError, MemberState, Phase, save_state

log = logging.getLogger(__name__)

PROBE_SECONDS = 1.0


async def check_virtual_ip(options: ServerOptions) -> None:
    """Raise MembershipError if a server already responds at the new cluster's virtual IP."""
    try:
        async with time_limit(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(options.virtual_ip, options.port)
    except OSError:
        return
    writer.close()
    raise MembershipError(
        "--virtual-ip: a server already responds at this address, so starting this server would "
        "create a second cluster. To join the existing cluster, omit --cluster-init and pass --server "
        f"https://{url_host(options.virtual_ip)}:{options.port} --token-file FILE"
    )


async def yield_to_newer_cluster(options: ServerOptions, state: MemberState) -> MemberState:
    """Cancel this server's pending cluster reset or restore if another server has completed one.

    Every reset or restore increases the cluster's generation number.

    Returns:
        `state` unchanged if no running server has completed a reset or restore in the meantime. Otherwise,
        the newly saved state, in which this server is an ordinary member again and has the generation number
        from before its own reset or restore.
    """
    paths = ServerPaths(options.data_dir)
    previous = msgspec.structs.replace(
        state, phase=Phase.MEMBER, generation=state.generation - 1, address=options.advertise
    )
    try:
        if not await is_superseded(paths, previous):
            return state
    except OSError:
        # The certificates may be missing, which is one reason for a restore. They are reissued later.
        return state
    log.warning(
        "canceling this server's cluster reset or snapshot restore, because another server completed one "
        "first. This server uses the cluster state of that server"
    )
    return save_state(paths, previous)


def refuse_token_of_another_cluster(options: ServerOptions) -> None:
    """Raise MembershipError if this server's join token is for a different cluster."""
    if options.token_file is None:
        return
    paths = ServerPaths(options.data_dir)
    # A server that has joined does not need its token, so a missing or damaged file must not stop it.
    with suppress(InvalidToken):
        token = JoinToken.read(options.token_file)
        if failure := trust.token_mismatch(token, paths):
            raise MembershipError(str(failure))
