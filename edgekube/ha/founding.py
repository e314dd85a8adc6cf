"""Checks against a second cluster beside the first: both would take writes, at one virtual IP."""

import asyncio
import logging
from contextlib import suppress

import msgspec

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.ha.joining import is_superseded
from edgekube.ha.state import MembershipError, MemberState, Phase, save_state
from edgekube.joining import trust
from edgekube.lib.net.hosts import url_host
from edgekube.security.join_tokens import InvalidToken, JoinToken

log = logging.getLogger(__name__)

PROBE_SECONDS = 1.0


async def check_virtual_ip(options: ServerOptions) -> None:
    """Raise MembershipError if a server answers at the virtual IP of a cluster that is yet to be founded."""
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            _, writer = await asyncio.open_connection(options.virtual_ip, options.port)
    except OSError:
        return
    writer.close()
    raise MembershipError(
        "--virtual-ip: a server answers there already, and this one would found another cluster; to join, leave out "
        f"--cluster-init and give --server https://{url_host(options.virtual_ip)}:{options.port} --token-file FILE"
    )


async def give_way(options: ServerOptions, state: MemberState) -> MemberState:
    """Return the state of a founding server, its reset or restore taken back if a former peer runs after one of its own."""
    paths = ServerPaths(options.data_dir)
    before = msgspec.structs.replace(
        state, phase=Phase.MEMBER, generation=state.generation - 1, address=options.advertise
    )
    try:
        if not await is_superseded(paths, before):
            return state
    except OSError:
        # Lost certificates are a reason to restore; they are made anew later.
        return state
    log.warning("another server was reset or restored, too, and started first: its state counts")
    return save_state(paths, before)


def refuse_token_of_another_cluster(options: ServerOptions) -> None:
    """Raise MembershipError if this server's token is for another cluster than the one that it belongs to."""
    if options.token_file is None:
        return
    paths = ServerPaths(options.data_dir)
    # A server that has joined does not need its token, so a missing or damaged file must not stop it.
    with suppress(InvalidToken):
        token = JoinToken.read(options.token_file)
        if failure := trust.token_mismatch(token, paths.api_authority, data_dir=paths.root):
            raise MembershipError(f"{failure.problem}. {failure.fix}")
