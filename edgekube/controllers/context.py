"""ControllerContext: client, informers and options that every controller is built with."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import tzinfo
from typing import Protocol

from edgekube.api.scheme import Scheme
from edgekube.client.typed import Client
from edgekube.cloud.base import CloudProvider
from edgekube.control.events import EventBroadcaster
from edgekube.control.informer import Informers
from edgekube.control.recorded_times import RecordedTimes
from edgekube.lib.clock import Clock
from edgekube.lib.time_zone import local_time_zone

SignCertificate = Callable[[str, Sequence[str], float], bytes]
"""Signs a certificate request: (base64 PEM request, usages, seconds valid) → PEM certificate. Called in a thread."""


SignBoard = Callable[[str, str, bytes], bytes]
"""Signs both certificates of a board: (Node's name, its identity, PEM request) → PEM. Called in a thread."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerOptions:
    """Settings of the controllers, named as kube-controller-manager's flags."""

    cluster_cidr: str = "10.42.0.0/16"
    """CIDR of all pod addresses; dual-stack clusters have an IPv4 and an IPv6 CIDR, separated by a comma."""
    node_cidr_mask_size: int = 24
    """Prefix length of a node's pod CIDR."""
    node_cidr_mask_size_ipv6: int = 64
    """Prefix length of a node's IPv6 pod CIDR."""
    root_ca: str = ""
    """PEM of the CA that signed the API server's certificate; "" publishes no kube-root-ca.crt."""
    node_monitor_grace_seconds: float = 40.0
    """Time without a renewed Lease after which a node's status is Unknown."""
    terminated_pod_gc_threshold: int = 1000
    """Terminated pods that may exist before the oldest are deleted."""
    sign: SignCertificate | None = None
    """Signs certificate requests with the cluster's CA; None: requests are not signed."""
    sign_board: SignBoard | None = None
    """Signs the requests of boards that join; None: none can join."""
    cloud: CloudProvider | None = None
    """Provider of load balancers and instance metadata."""
    server_ports: frozenset[int] = frozenset({6443, 8883})
    """TCP ports that API servers and brokers listen on."""
    time_zone: tzinfo = field(default_factory=local_time_zone)
    """Of CronJobs that name none."""
    clock: Clock = time.time
    tick: Clock = time.monotonic
    """Returns seconds that only grow: what durations are counted by, for a board's clock is set while it runs."""
    is_connected: Callable[[str], bool] = field(default=lambda _node: False)
    """Tells whether a node has a connection: it lives then, however late its Lease is renewed."""
    pod_lease_age: Callable[[str], float] = field(default=lambda _node: 0.0)
    """Returns the seconds since a lease of any pod on a node was last renewed (`when-cut-off: stop`)."""
    scheme: Scheme = field(default_factory=Scheme)


@dataclass(frozen=True, slots=True)
class ControllerContext:
    """Client, shared informers, options and event broadcaster."""

    client: Client
    informers: Informers
    options: ControllerOptions
    events: EventBroadcaster

    @property
    def clock(self) -> Clock:
        """Returns Unix seconds, for people to read."""
        return self.options.clock

    @property
    def tick(self) -> Clock:
        """Returns monotonic seconds, for durations."""
        return self.options.tick

    def recorded_times(self) -> RecordedTimes:
        """Return what reads the times in objects, for durations: the clock may be set after they were written."""
        return RecordedTimes(self.options.clock, self.options.tick)


class Runnable(Protocol):
    """A task that the server runs until it stops (controller-runtime: Runnable)."""

    @property
    def name(self) -> str:
        """Name for logs and tasks."""
        ...

    async def run(self) -> None:
        """Run until cancelled."""
        ...
