"""Define the options of `edgekube server`, `edgekube agent` and `edgekube up`."""

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from edgekube.api.edge.reserved_ports import DASHBOARD, DASHBOARD_BROKER, ETCD
from edgekube.config.node_options import NodeOptions
from edgekube.config.paths import DEFAULT, NODE_RUN, RUN
from edgekube.lib.net.hosts import url_host

API_PORT = 6443
AUTO = "auto"
"""The value to use instead of a server URL to make the agent discover the server on the LAN."""
NODE_PREFIX6 = 64
"""The prefix length of the IPv6 pod CIDR that each node gets."""
SERVICE_PREFIX6 = 108
"""The minimum prefix length of an IPv6 Service CIDR. kube-apiserver has the same limit."""
_POD_CIDRS = {"IPv4": "10.244.0.0/14", "IPv6": "fd00:10:244::/48"}
_SERVICE_CIDRS = {"IPv4": "10.96.0.0/16", "IPv6": "fd00:10:96::/112"}
FAMILIES = ("IPv4", "IPv6", "IPv4,IPv6", "IPv6,IPv4")
"""The supported combinations of IP families. The primary family comes first."""


def family_flags(families: str) -> tuple[str, ...]:
    """Return the `--cluster-cidr` and `--service-cidr` flags with their default values.

    `families` is a comma-separated list of IP families, such as "IPv4,IPv6".
    """
    pods, services = (
        ",".join(cidrs[each] for each in families.split(",")) for cidrs in (_POD_CIDRS, _SERVICE_CIDRS)
    )
    return "--cluster-cidr", pods, "--service-cidr", services


BROKER_PORT = 8883


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """The options of `edgekube server`. `settings.server` describes those that a user can set."""

    data_dir: Path = DEFAULT / "server"
    cluster: str = "edgekube"
    bind: tuple[str, ...] = ("0.0.0.0",)
    port: int = API_PORT
    listen_fd: int = -1
    """The file descriptor of a listening socket inherited from the supervisor, or -1 for none.

    It is used in addition to `bind`.
    """
    advertise: str = "127.0.0.1"
    is_advertise_fixed: bool = True
    """Whether `advertise` was set explicitly. If not, it follows the machine's current address."""
    external: str = "127.0.0.1"
    external_port: int | None = None
    """The port that is written to the administrator's kubeconfig, if it differs from `port`."""
    published_address: str = ""
    broker: str = ""
    """An external MQTT broker to use instead of starting one, as `mqtts://host:port`.

    It must trust this cluster's CA.
    """
    broker_port: int = BROKER_PORT
    dashboard_port: int = DASHBOARD
    dashboard_broker_port: int = DASHBOARD_BROKER
    websocket_port: int = 0
    websocket_proxies: str = "127.0.0.1/32,::1/128"
    store: str = ""
    scheduler_config: Path | None = None
    token_auth_file: Path | None = None
    anonymous_auth: bool = True
    """Whether requests without credentials are treated as anonymous instead of being rejected."""
    discovery: bool = True
    """Whether nodes on the LAN can discover this server over CoAP and request approval without a token."""
    profile: str = ""
    """The name of a set of defaults in `edgekube.config.profiles`, or "" if the user chose none."""
    pod_security_default: str = ""
    """The Pod Security level of namespaces without a label, or "" if the user chose none."""
    pod_security_exempt_namespaces: str | None = None
    """The comma-separated namespaces that are exempt from Pod Security. See `pod_security_exempt`."""
    audit_policy_file: Path | None = None
    audit_log_path: Path | None = None
    """The path of the audit log. None disables audit logging."""
    audit_log_maxsize: int = 100 << 20
    """The size in bytes at which the audit log is rotated."""
    audit_log_maxbackup: int = 10
    cluster_init: bool = False
    server: str = ""
    """An existing server to join, as `https://host:6443`.

    It requires `token_file` and is needed only at the first start.
    """
    token_file: Path | None = None
    node_name: str = ""
    virtual_ip: str = ""
    tls_san: tuple[str, ...] = ()
    etcd_port: int = ETCD
    is_replicated: bool = False
    """Whether other servers can share the store. The server determines this at startup."""
    cluster_cidr: str = _POD_CIDRS["IPv4"]
    service_cidr: str = "10.96.0.0/16"
    service_node_port_range: str = "30000-32767"
    external_ip_cidr: str = ""
    cluster_domain: str = "cluster.local"
    network: str = "auto"
    disable: tuple[str, ...] = ()
    """The built-in components that are turned off. `edgekube.config.components` lists their names."""
    ingress_trusted_proxies: str = ""
    cloud: str = "edge://"

    @property
    def external_cloud(self) -> bool:
        """Whether a vendor's cloud controller manager runs in the cluster."""
        return self.cloud == "external"

    @property
    def cloud_url(self) -> str:
        """The cloud provider's URL.

        For the built-in provider `edge://`, the `published_address` option is appended as a query parameter
        if it is set. Beside a vendor's controller, that provider serves the boards and sets no provider IDs.
        """
        if self.external_cloud:
            return "edge://"
        if self.published_address and self.cloud == "edge://":
            return f"{self.cloud}?published-address={self.published_address}"
        return self.cloud

    @property
    def pod_security_exempt(self) -> frozenset[str]:
        """The namespaces that are exempt from Pod Security.

        With a default level, this is kube-system unless the user lists others. The pods that represent the
        agent's own components use the host's network.
        """
        if self.pod_security_exempt_namespaces is None:
            return (
                frozenset() if self.pod_security_default in {"", "privileged"} else frozenset({"kube-system"})
            )
        return frozenset(filter(None, self.pod_security_exempt_namespaces.split(",")))

    @property
    def peer_port(self) -> int:
        """The port on which servers communicate with each other."""
        return self.port + 1

    @property
    def broker_urls(self) -> tuple[str, ...]:
        """The URLs at which nodes reach the MQTT broker."""
        return (self.broker or f"mqtts://{url_host(self.advertise)}:{self.broker_port}",)

    @property
    def broker_bind(self) -> tuple[str, ...]:
        """The addresses on which the MQTT brokers listen, or an empty tuple for all addresses.

        The server itself connects to 127.0.0.1, and other servers connect to `advertise`. Mosquitto cannot
        bind a virtual IP before it arrives, so a cluster that has one uses all addresses.
        """
        if self.virtual_ip or {"0.0.0.0", "::"} & set(self.bind):
            return ()
        addresses = dict.fromkeys((*self.bind, self.advertise) if self.is_replicated else self.bind)
        # Loopback comes last, so that all listeners are open once it accepts connections.
        return (*(each for each in addresses if each not in {"127.0.0.1", "localhost"}), "127.0.0.1")

    @property
    def server_ports(self) -> frozenset[int]:
        """The server's own TCP ports, such as those of the API, the MQTT broker and the dashboard."""
        shared = (self.peer_port, self.etcd_port, self.etcd_port + 1) if self.is_replicated else ()
        return frozenset(
            {
                *shared,
                self.port,
                self.broker_port,
                self.dashboard_port,
                self.dashboard_broker_port,
                self.websocket_port,
            }
        ) - {0}

    @property
    def node_ports(self) -> tuple[int, int]:
        """The first and the last port that Services can use as node ports."""
        first, _, last = self.service_node_port_range.partition("-")
        return int(first), int(last)

    @property
    def external_ip_cidrs(self) -> tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...]:
        """The CIDRs allowed for the external IPs of Services. Raises ValueError if one is invalid."""
        return tuple(map(ipaddress.ip_network, filter(None, self.external_ip_cidr.split(","))))

    @property
    def cluster_cidrs(self) -> tuple[str, str]:
        """The IPv4 and IPv6 pod CIDRs, with "" for an unused family. Raises ValueError if invalid."""
        ipv4, ipv6 = _by_family(self.cluster_cidr)
        if ipv6 is not None and (ipv6.prefixlen % 8 or ipv6.prefixlen > NODE_PREFIX6):
            raise ValueError(
                f"{ipv6}: the prefix length of an IPv6 pod CIDR must be a multiple of 8, and at most "
                f"{NODE_PREFIX6}"
            )
        return _text(ipv4), _text(ipv6)

    @property
    def service_cidrs(self) -> tuple[str, str]:
        """The IPv4 and IPv6 Service CIDRs, with "" for an unused family. Raises ValueError if invalid."""
        ipv4, ipv6 = _by_family(self.service_cidr)
        if ipv6 is not None and ipv6.prefixlen < SERVICE_PREFIX6:
            raise ValueError(
                f"{ipv6}: the prefix length of an IPv6 Service CIDR must be at least {SERVICE_PREFIX6}"
            )
        if self._service_network.num_addresses < 16:
            raise ValueError(f"{self._service_network}: the Service CIDR must have at least 16 addresses")
        first = self.cluster_cidr.partition(",")[0]
        if (":" in first) != (":" in self.service_cidr.partition(",")[0]):
            raise ValueError(
                f"{self.service_cidr}: the first Service CIDR must be of the same family as the "
                f"first pod CIDR, {first}"
            )
        return _text(ipv4), _text(ipv6)

    @property
    def cluster_dns(self) -> str:
        """The cluster IP of the DNS Service, which is the tenth address of the Service CIDR."""
        return str(self._service_network[10])

    @property
    def kubernetes_address(self) -> str:
        """The cluster IP of the `kubernetes` Service, which is the first address of the Service CIDR."""
        return str(self._service_network[1])

    @property
    def _service_network(self) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
        return ipaddress.ip_network(self.service_cidr.partition(",")[0])


def _by_family(cidrs: str) -> tuple[ipaddress.IPv4Network | None, ipaddress.IPv6Network | None]:
    """Parse comma-separated CIDRs into an IPv4 and an IPv6 network, with None for a missing one."""
    ipv4: ipaddress.IPv4Network | None = None
    ipv6: ipaddress.IPv6Network | None = None
    for network in map(ipaddress.ip_network, cidrs.split(",")):
        if (ipv4 if network.version == 4 else ipv6) is not None:
            raise ValueError(f"{cidrs}: specify at most one CIDR of each family (IPv4 and IPv6)")
        if isinstance(network, ipaddress.IPv4Network):
            ipv4 = network
        else:
            ipv6 = network
    return ipv4, ipv6


def _text(network: object) -> str:
    return "" if network is None else str(network)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentOptions:
    """The options of `edgekube agent`. `settings.agent` describes those that a user can set."""

    data_dir: Path = DEFAULT / "agent"
    server: str = ""
    """The server to join, as `https://host:6443`. With "" or AUTO, the agent searches the LAN."""
    websocket_url: str = ""
    """At its start, the agent moves a wss:// URL from `server` to here. See `edgekube.config.websocket`."""
    token_file: Path | None = None
    insecure_join: bool = False
    await_token_file: bool = False
    """Whether to wait for the token file, because a server that is also starting will write it."""
    node_name: str = ""
    node_ip: str = ""
    """The node's IP address.

    "" means the current address in the server's LAN, or else in a LAN with a default route.
    The agent then follows changes of that address.
    """
    node_interface: str = ""
    network: str = ""
    runtime: str = ""
    runtime_handlers: Mapping[str, str] = field(default_factory=dict)
    run_dir: Path = NODE_RUN
    cgroup_root: str = "/edgekube"
    profile: str = ""
    """The name of a set of defaults in `edgekube.config.profiles`, or "" if the user chose none."""
    node: NodeOptions = field(default_factory=NodeOptions)


@dataclass(frozen=True, slots=True, kw_only=True)
class UpOptions:
    """The options of `edgekube up` and `edgekube down`, which manage a single-machine cluster."""

    data_dir: Path = DEFAULT
    run_dir: Path = RUN
    name: str = "edgekube"
    sandbox: bool = True
    port: int = API_PORT
    node_name: str = "edge1"
    node_address: str = "10.50.0.2"
    """The node's IPv4 address inside the sandbox."""
    node_address6: str = "fd00:50::2"
    """The node's IPv6 address inside the sandbox, if the cluster uses IPv6."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Further settings of the server and the agent, as in the settings file."""
    families: str = FAMILIES[0]
    """The IP families of pods and Services. The value is one of FAMILIES."""
    network: str = "auto"
    """The routing mode for pod traffic between nodes: `auto`, `routes` or `vxlan`."""
    offline: bool = True
    """Whether the sandbox has no route to the outside. `edgekube up` sets this only for `--offline`."""
    publish_address: str = ""
    """The host's IP address on which the sandbox's ports are published, or "" to publish none."""
    timeout_seconds: float = 120.0
    """The number of seconds to wait for the cluster to become ready."""

    @property
    def node_addresses(self) -> tuple[str, ...]:
        """The node's IP addresses in the network namespace that `edgekube up` creates.

        The primary address comes first.
        """
        by_family = {"IPv4": self.node_address, "IPv6": self.node_address6}
        return tuple(by_family[family] for family in self.families.split(","))
