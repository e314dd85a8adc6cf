"""Exchange health information between servers for `edgekube etcd member-list`."""

import time
from datetime import timedelta

import msgspec

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.ha.joining import call_server

MAX_SKEW_SECONDS = 60


class ServerHealth(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """The health of one control plane server.

    `is_ready` is True if the server can reach both etcd and the server that leads the control plane. `time`
    is the server's clock in Unix seconds.
    """

    is_ready: bool
    time: float

    def clock_problem(self, now: float, name: str) -> str:
        """Describe this server's clock skew, or return "" if it is within MAX_SKEW_SECONDS.

        Args:
            now: The time on the reference server, in Unix seconds.
            name: The name of the reference server.
        """
        skew = round(self.time - now)
        if abs(skew) <= MAX_SKEW_SECONDS:
            return ""
        return f"its clock is {timedelta(seconds=abs(skew))} {'ahead of' if skew > 0 else 'behind'} {name}'s"


async def health_of(options: ServerOptions, address: str) -> ServerHealth:
    """Request the health of the server at `address`.

    If the server does not respond, the result reports it as not ready.
    """
    endpoint = (address, options.peer_port)
    health = await call_server(ServerPaths(options.data_dir), endpoint, method="health", returns=ServerHealth)
    return health or ServerHealth(is_ready=False, time=time.time())
