"""Stop the other servers when a snapshot is restored on this one.

They would otherwise remain a majority of the old etcd cluster, and acknowledge writes that they discard when
they join the restored server.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.peers import CONNECT_TIMEOUT_SECONDS, call_peer
from edgekube.config.paths import ServerPaths
from edgekube.lib.net.tls import ignore_dates
from edgekube.lib.tasks import gather, time_limit
from edgekube.server.ha.joining import peer_generations
from edgekube.server.ha.state import MembershipError, MemberState, Phase, load_state, peer_tls

SUPERSEDE_METHOD = "supersede"
"""The peer method that takes the restored generation, and returns the port of the etcd that will stop."""
CALL_TIMEOUT_SECONDS = 10.0
STOP_TIMEOUT_SECONDS = 90.0
POLL_SECONDS = 0.2


def remaining_majority(peers: Collection[str], stopped: Collection[str]) -> list[str]:
    """Return the other servers that are not stopped, if they can write without this server. Otherwise []."""
    remaining = sorted(set(peers) - set(stopped))
    return remaining if 2 * len(remaining) > len(peers) + 1 else []


async def require_reachable(paths: ServerPaths) -> None:
    """Raise MembershipError if a restore could not stop enough of the servers that may be running."""
    state = load_state(paths)
    if state is None or state.is_external or state.phase is not Phase.MEMBER:
        return
    responding: Collection[str] = ()
    with suppress(OSError):  # The certificates may be missing, which is one reason for a restore.
        responding = await peer_generations(paths, state)
    stopped = [each for each in state.peers if await _is_closed(each, state.peer_port)]
    if remaining := remaining_majority(state.peers, {*responding, *stopped}):
        raise MembershipError(
            f"the servers at {', '.join(remaining)} do not respond. If they are running, they would accept "
            "changes that are lost later. Keep them stopped until this server runs again, and add --force"
        )


async def stop_other_servers(paths: ServerPaths) -> list[str]:
    """Make the other servers wait for this restored one. Return those that may still accept writes."""
    state = load_state(paths)
    if state is None or state.is_external:
        return []
    results = await gather(*(_stop(paths, state, address=each) for each in state.peers))
    stopped = [each for each, has_stopped in zip(state.peers, results, strict=True) if has_stopped]
    return remaining_majority(state.peers, stopped)


async def _stop(paths: ServerPaths, state: MemberState, *, address: str) -> bool:
    try:
        etcd_port = await call_peer(
            (address, state.peer_port),
            ignore_dates(peer_tls(paths).context()),
            method=SUPERSEDE_METHOD,
            argument=state.generation,
            returns=int,
            seconds=CALL_TIMEOUT_SECONDS,
        )
        async with time_limit(STOP_TIMEOUT_SECONDS):
            while not await _is_closed(address, etcd_port):  # noqa: ASYNC110 - on another machine
                await asyncio.sleep(POLL_SECONDS)
    except (StoreUnavailable, OSError):
        return False
    return True


async def _is_closed(address: str, port: int) -> bool:
    """Return whether a machine refuses connections to a port. No response proves nothing."""
    try:
        async with time_limit(CONNECT_TIMEOUT_SECONDS):
            _, writer = await asyncio.open_connection(address, port)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return False
