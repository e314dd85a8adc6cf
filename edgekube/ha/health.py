"""What servers tell each other of themselves for `edgekube etcd member-list`."""

import time
from datetime import timedelta

import msgspec

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.ha.joining import ask_directly

MAX_SKEW_SECONDS = 60


class ServerHealth(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Whether a server reaches etcd and the leader, and what its clock says."""

    is_ready: bool
    time: float

    def clock_problem(self, now: float, name: str) -> str:
        """Return how far the clock is from `now`, that of the server `name`; "" if that does no harm."""
        skew = round(self.time - now)
        if abs(skew) <= MAX_SKEW_SECONDS:
            return ""
        return f"its clock is {timedelta(seconds=abs(skew))} {'ahead of' if skew > 0 else 'behind'} {name}'s"


async def health_of(options: ServerOptions, address: str) -> ServerHealth:
    """Request the health of the server at an address. A server that does not respond is not ready."""
    endpoint = (address, options.peer_port)
    health = await ask_directly(
        ServerPaths(options.data_dir), endpoint, method="health", returns=ServerHealth
    )
    return health or ServerHealth(is_ready=False, time=time.time())
