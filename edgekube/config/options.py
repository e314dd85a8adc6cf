"""Options of servers, agents, and clusters on one machine."""

import ipaddress
from dataclasses import dataclass, field
from pathlib import Path

from edgekube.api.edge.machine_ports import DASHBOARD, DASHBOARD_BROKER
from edgekube.config.node_options import NodeOptions
from edgekube.config.paths import DEFAULT, NODE_RUN, RUN
from edgekube.lib.net.hosts import url_host

API_PORT = 6443
AUTO = "auto"
"""Instead of a server's URL: look for it on the LAN."""
NODE_PREFIX6 = 64
"""Bits of a node's share of the IPv6 pod addresses."""
SERVICE_PREFIX6 = 108
"""Bits that a range of IPv6 Services has at least, as for kube-apiserver."""
_PODS = {"IPv4": "10.244.0.0/14", "IPv6": "fd00:10:244::/48"}
_SERVICES = {"IPv4": "10.96.0.0/16", "IPv6": "fd00:10:96::/112"}
FAMILIES = ("IPv4", "IPv6", "IPv4,IPv6", "IPv6,IPv4")
"""IP families that a cluster's addresses can have, the primary one first."""


def family_flags(families: str) -> tuple[str, ...]:
    """Return the flags of a server whose pods and Services have addresses of `families`."""
    pods, services = (",".join(cidrs[each] for each in families.split(",")) for cidrs in (_PODS, _SERVICES))
    return "--cluster-cidr", pods, "--service-cidr", services


BROKER_PORT = 8883


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """Options of `edgekube server`."""

    data_dir: Path = DEFAULT / "server"
    cluster: str = "edgekube"
    bind: tuple[str, ...] = ("0.0.0.0",)
    """Addresses the API listens on."""
    port: int = API_PORT
    listen_fd: int = -1
    """A listening socket inherited from the supervisor, besides `bind`."""
    advertise: str = "127.0.0.1"
    """The address nodes and pods reach this server at."""
    settled: bool = True
    """Whether that was told; else it is the machine's own, and follows it."""
    external: str = "127.0.0.1"
    """The address the administrator's kubeconfig names."""
    external_port: int = API_PORT
    published_address: str = ""
    """The IP address of a proxy that forwards ports to the nodes. It is reported in place of the nodes' addresses."""
    broker: str = ""
    """An MQTT broker to use instead of starting one: `mqtts://host:port`, trusting this cluster's CA."""
    broker_port: int = BROKER_PORT
    dashboard_port: int = DASHBOARD
    """Of the web page; 0: none is served."""
    dashboard_broker_port: int = DASHBOARD_BROKER
    store: str = ""
    """The store's URL; "" is the embedded one below `data_dir`."""
    scheduler_config: Path | None = None
    """A KubeSchedulerConfiguration with the scheduler's profiles."""
    token_auth_file: Path | None = None
    """Bearer tokens: lines of `token,user,uid,"group1,group2"`."""
    anonymous_auth: bool = True
    """Whether requests without credentials are anonymous, rather than refused."""
    discovery: bool = True
    """Whether boards on the LAN may find this server by CoAP, and ask for approval without a token."""
    audit_policy_file: Path | None = None
    """An audit.k8s.io/v1 Policy."""
    audit_log_path: Path | None = None
    """Where the audit log is written; None: there is none."""
    audit_log_maxsize: int = 100
    """MiB after which the audit log is turned over."""
    audit_log_maxbackup: int = 10
    """How many older audit logs are kept."""
    cluster_init: bool = False
    """Whether to keep the state in an etcd of its own, which other servers can join."""
    cluster_reset: bool = False
    server: str = ""
    """`https://host:6443` of a server to join, with `token_file`; needed once."""
    token_file: Path | None = None
    node_name: str = ""
    """Among the servers; "": the host name."""
    virtual_ip: str = ""
    """The address that the leader of several servers holds."""
    cells: bool = False
    """Whether each of several servers runs a hub for the boards at its own broker."""
    tls_san: tuple[str, ...] = ()
    etcd_port: int = 2379
    is_replicated: bool = False
    """Whether other servers may share the store; found out at the start."""
    snapshot_schedule_cron: str = ""
    snapshot_retention: int = 5
    cluster_cidr: str = _PODS["IPv4"]
    """Pods' addresses: a CIDR, in dual-stack clusters a comma and one of the other family after it."""
    service_cidr: str = "10.96.0.0/16"
    """Services' addresses, likewise, the same family first."""
    external_ip_cidr: str = ""
    """Ranges that Services' externalIPs may be in, with commas between; "" for none."""
    cluster_domain: str = "cluster.local"
    network: str = "auto"
    """Which ways lead to other nodes' pods: `auto`, `routes` or `vxlan`."""
    ingress: bool = True
    """Whether this server serves Ingresses, on ports 80 and 443."""
    cloud: str = "edge://"
    """The cloud provider's URL; "" for none."""

    @property
    def cloud_url(self) -> str:
        """The cloud provider's URL, including the published address if the built-in provider is used."""
        if self.published_address and self.cloud == "edge://":
            return f"{self.cloud}?published-address={self.published_address}"
        return self.cloud

    @property
    def peer_port(self) -> int:
        """Where servers talk to each other."""
        return self.port + 1

    @property
    def snapshot_schedule(self) -> str:
        """When snapshots are taken, as cron writes it; "": never."""
        schedule = self.snapshot_schedule_cron or ("0 */12 * * *" if self.is_replicated else "")
        return "" if schedule == "off" else schedule

    @property
    def broker_urls(self) -> tuple[str, ...]:
        """Where nodes find the broker."""
        return (self.broker or f"mqtts://{url_host(self.advertise)}:{self.broker_port}",)

    @property
    def server_ports(self) -> frozenset[int]:
        """The TCP ports of this machine that nodes and users need: the API's, the broker's, the dashboards'."""
        shared = (self.peer_port, self.etcd_port, self.etcd_port + 1) if self.is_replicated else ()
        return frozenset(
            {*shared, self.port, self.broker_port, self.dashboard_port, self.dashboard_broker_port}
        ) - {0}

    @property
    def external_ip_cidrs(self) -> tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...]:
        """The ranges of Services' external IPs; raises ValueError."""
        return tuple(map(ipaddress.ip_network, filter(None, self.external_ip_cidr.split(","))))

    @property
    def cluster_cidrs(self) -> tuple[str, str]:
        """Pods' IPv4 CIDR and IPv6 CIDR, "" for none; raises ValueError."""
        four, six = _by_family(self.cluster_cidr)
        if six is not None and (six.prefixlen % 8 or six.prefixlen > NODE_PREFIX6):
            raise ValueError(f"{six}: the prefix length must be a multiple of 8, at most {NODE_PREFIX6}")
        return _text(four), _text(six)

    @property
    def service_cidrs(self) -> tuple[str, str]:
        """Services' IPv4 CIDR and IPv6 CIDR, "" for none; raises ValueError."""
        four, six = _by_family(self.service_cidr)
        if six is not None and six.prefixlen < SERVICE_PREFIX6:
            raise ValueError(f"{six}: a range of Services has at least {SERVICE_PREFIX6} bits of prefix")
        first = self.cluster_cidr.partition(",")[0]
        if (":" in first) != (":" in self.service_cidr.partition(",")[0]):
            raise ValueError(f"{self.service_cidr}: the first must be of the same family as pods' {first}")
        return _text(four), _text(six)

    @property
    def cluster_dns(self) -> str:
        """The DNS Service's address: the tenth of the service range."""
        return str(self._services[10])

    @property
    def kubernetes_address(self) -> str:
        """The `kubernetes` Service's address: the first of the service range."""
        return str(self._services[1])

    @property
    def _services(self) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
        return ipaddress.ip_network(self.service_cidr.partition(",")[0])


def _by_family(cidrs: str) -> tuple[ipaddress.IPv4Network | None, ipaddress.IPv6Network | None]:
    four: ipaddress.IPv4Network | None = None
    six: ipaddress.IPv6Network | None = None
    for network in map(ipaddress.ip_network, cidrs.split(",")):
        if (four if network.version == 4 else six) is not None:
            raise ValueError(f"{cidrs}: at most one CIDR of each family")
        if isinstance(network, ipaddress.IPv4Network):
            four = network
        else:
            six = network
    return four, six


def _text(network: object) -> str:
    return "" if network is None else str(network)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOptions:
    """Options of `edgekube agent`."""

    data_dir: Path = DEFAULT / "agent"
    server: str = ""
    """The server to join, as `https://host:6443`. With "" or AUTO, the agent searches the LAN."""
    token_file: Path | None = None
    insecure_join: bool = False
    """Whether the node may join without a token, and therefore without verifying the server."""
    await_token_file: bool = False
    """Whether a server that starts now will write the token file."""
    node_name: str = ""
    """Default: the machine's host name."""
    node_ip: str = ""
    """Default: the address the default route's interface (or else the first one) has, followed as it changes."""
    node_interface: str = ""
    """The interface whose address is the node's."""
    network: str = ""
    """Which ways lead to other nodes' pods: `auto`, `routes`, `vxlan`; "": as the server says."""
    runtime: str = ""
    """The runtime's URL; "" starts a podman of our own below `data_dir`."""
    run_dir: Path = NODE_RUN
    """Volatile state: sockets."""
    cgroup_root: str = "/edgekube"
    node: NodeOptions = field(default_factory=NodeOptions)


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """Options of `edgekube up` and `edgekube down`."""

    data_dir: Path = DEFAULT
    run_dir: Path = RUN
    name: str = "edgekube"
    sandbox: bool = True
    port: int = API_PORT
    node_name: str = "edge1"
    node_address: str = "10.50.0.2"
    """The node's IPv4 address inside the sandbox."""
    address: str = "127.0.0.1"
    """The machine's own address, outside a sandbox: pods and further nodes reach the server by it."""
    node_address6: str = "fd00:50::2"
    """Its IPv6 address there, if the cluster has such."""
    agent_flags: tuple[str, ...] = ()
    """More flags for `edgekube agent`."""
    families: str = FAMILIES[0]
    """Of which IP families pods' and Services' addresses are, one of FAMILIES."""
    network: str = "auto"
    """Which ways lead to other nodes' pods: `auto`, `routes` or `vxlan`."""
    ingress: bool = True
    """Whether an ingress controller runs, too."""
    offline: bool = True
    """Whether the sandbox has no route to the outside. `edgekube up` sets this only for `--offline`."""
    publish_address: str = ""
    """The host's IP address on which the sandbox's ports are published. If it is empty, none are published."""
    patience: float = 120.0
    """Seconds the cluster may take to become ready."""

    @property
    def node_addresses(self) -> tuple[str, ...]:
        """The node's addresses inside the sandbox, that it is known by first."""
        own = {"IPv4": self.node_address, "IPv6": self.node_address6}
        return tuple(own[family] for family in self.families.split(","))
