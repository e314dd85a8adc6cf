"""Defines the API client, informers and options that every controller receives when it is created."""

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from edgekube.api.edge.copy_evidence import CopyAges, no_confirmations
from edgekube.api.resource import AnyResource
from edgekube.api.scheme import Scheme
from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.control.recorded_times import RecordedTimes
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock
from edgekube.lib.net.reserved_addresses import Reservation
from edgekube.lib.problems import Problem, Subject
from edgekube.server.cloud.base import CloudProvider
from edgekube.server.scheduler.placement import Placement, no_scheduler

SignCertificate = Callable[[str, Sequence[str], float], bytes]
"""A function that signs a certificate request and returns the PEM certificate.

Its arguments are the base64-encoded PEM request, the key usages and the lifetime in seconds. It is called in
a worker thread.
"""


SignBoard = Callable[[str, str, bytes], bytes]
"""A function that issues the API and broker certificates of a joining node and returns them as PEM.

Its arguments are the node's name, its identity and the PEM request. It is called in a worker thread.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerOptions:
    """The settings of the controllers, named after the flags of kube-controller-manager."""

    cluster_cidr: str = "10.42.0.0/16"
    """The CIDR of all pod addresses.

    A dual-stack cluster has an IPv4 and an IPv6 CIDR, separated by a comma.
    """
    node_cidr_mask_size: int = 24
    """The prefix length of each node's IPv4 pod CIDR."""
    node_cidr_mask_size_ipv6: int = 64
    """The prefix length of each node's IPv6 pod CIDR."""
    root_ca: str = ""
    """The PEM certificate of the API server's CA. If it is empty, kube-root-ca.crt is not published."""
    node_monitor_grace_seconds: float = 40.0
    """The time that a node can go without renewing its Lease before its status becomes Unknown."""
    terminated_pod_gc_threshold: int = 1000
    """The number of terminated pods that can exist before the oldest ones are deleted."""
    sign: SignCertificate | None = None
    """The function that signs certificate requests with the cluster's CA. None disables signing."""
    sign_board: SignBoard | None = None
    """The function that signs the certificate requests of joining nodes. If it is None, no node can join."""
    cloud: CloudProvider | None = None
    """The cloud provider, which supplies load balancers and instance metadata."""
    external_cloud: bool = False
    """Whether a vendor's cloud controller manager runs in the cluster."""
    load_balancers: bool = True
    """Whether Services get load balancers. If not, the controller only removes those that it created."""
    local_storage: bool = True
    """Whether local-path volumes are provisioned. If not, the provisioner only removes its finalizers."""
    server_ports: frozenset[int] = frozenset({6443, 8883})
    """The TCP ports that the API servers and MQTT brokers listen on."""
    reservations: tuple[Reservation, ...] = ()
    """The addresses that no load balancer gets in any LAN."""
    clock: Clock = time.time
    tick: Clock = time.monotonic
    """The monotonic clock. Durations use it because a board's wall clock can be set while it is running."""
    is_connected: Callable[[str], bool] = field(default=lambda _node: False)
    """Returns whether a node is connected.

    A connected node counts as alive even if its Lease renewal is late.
    """
    ping: Callable[[str], None] = field(default=lambda _node: None)
    """Makes a node send a message, if its connection works."""
    message_count: Callable[[str], int] = field(default=lambda _node: 0)
    """Returns the number of a node's messages that show that its last reports are still current."""
    pod_lease_age: Callable[[str], float] = field(default=lambda _node: 0.0)
    """Returns the seconds since a node last renewed the lease of any pod with `when-offline: stop`."""
    copy_ages: CopyAges = field(default=no_confirmations)
    free_disk_bytes: Callable[[str], int | None] = field(default=lambda _node: None)
    """Returns the free space on the disk with a node's data directory, or None if it is unknown."""
    placement: Callable[[], Awaitable[Placement]] = field(default=no_scheduler)
    """Returns the scheduler's rules and its view of the cluster."""
    problems: dict[Subject, Problem] = field(default_factory=dict)
    """The lasting failures that no object's status shows. A controller removes an entry when it succeeds."""
    on_object_change: Callable[[AnyResource, Any, Any], None] = field(default=lambda _kind, _old, _new: None)
    """Receives each change of an object of any kind. The objects may have only their metadata."""
    scheme: Scheme = field(default_factory=Scheme)


@dataclass(frozen=True, slots=True)
class ControllerContext:
    """The API client, informers, options and event broadcaster that all controllers share."""

    client: Client
    informers: Informers
    options: ControllerOptions
    events: EventBroadcaster

    @property
    def clock(self) -> Clock:
        """The wall clock, in Unix seconds. Use it for timestamps that people read."""
        return self.options.clock

    @property
    def tick(self) -> Clock:
        """The monotonic clock, in seconds. Use it to measure durations."""
        return self.options.tick

    def recorded_times(self) -> RecordedTimes:
        """Create a timestamp parser that compensates for changes of the wall clock.

        Use it to compute durations from the timestamps in objects, because the clock may have been set after
        they were written.
        """
        return RecordedTimes(self.options.clock, self.options.tick)
