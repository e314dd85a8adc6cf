"""Generate a pod's /etc/hosts, /etc/hostname and /etc/resolv.conf.

This follows the kubelet's kubelet_pods.go and dns.go. The functions in this module do no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig

HOST_NAME_MAX = 64
"""The maximum length of a Linux hostname (sethostname(2))."""
MAX_NAMESERVERS = 3
MAX_SEARCHES = 32
HEADER = "# Kubernetes-managed hosts file."
STANDARD_HOSTS_ENTRIES = (
    "127.0.0.1\tlocalhost",
    "::1\tlocalhost ip6-localhost ip6-loopback",
    "fe00::0\tip6-localnet",
    "fe00::0\tip6-mcastprefix",
    "fe00::1\tip6-allnodes",
    "fe00::2\tip6-allrouters",
)


@dataclass(slots=True)
class ResolverConfig:
    """The contents of a resolv.conf file. `options` maps each option's name to its value."""

    nameservers: list[str] = field(default_factory=list)
    searches: list[str] = field(default_factory=list)
    options: dict[str, str] = field(default_factory=dict)

    def text(self) -> str:
        """Format the configuration as a resolv.conf file."""
        lines = [f"search {' '.join(self.searches[:MAX_SEARCHES])}"] if self.searches else []
        lines += [f"nameserver {address}" for address in self.nameservers[:MAX_NAMESERVERS]]
        if self.options:
            options = (name if not value else f"{name}:{value}" for name, value in self.options.items())
            lines.append(f"options {' '.join(options)}")
        return "".join(f"{line}\n" for line in lines)


def pod_hostname(pod: core_v1.Pod, node_name: str) -> str:
    """Return the pod's hostname, which has at most 64 characters (hostname(7))."""
    if pod.spec.host_network:
        return node_name
    return pod.spec.hostname_override[:64] or (pod.spec.hostname or pod.metadata.name)[:63].rstrip("-.")


def pod_fqdn(pod: core_v1.Pod, domain: str) -> str:
    """Return the pod's fully qualified name in the cluster DNS, or "" if it has none."""
    if not pod.spec.subdomain or pod.spec.host_network or pod.spec.hostname_override:
        return ""
    return f"{pod_hostname(pod, '')}.{pod.spec.subdomain}.{pod.metadata.namespace}.svc.{domain}"


def kernel_hostname(pod: core_v1.Pod, config: KubeletConfig) -> str:
    """Return the name that hostname(1) prints in a pod. It may be longer than HOST_NAME_MAX."""
    full = pod_fqdn(pod, config.cluster_domain) if pod.spec.set_hostname_as_fqdn else ""
    return full or pod_hostname(pod, config.node_name)


def hosts(pod: core_v1.Pod, addresses: str, config: KubeletConfig, *, node_hosts: str = "") -> str:
    """Return the contents of a pod's /etc/hosts.

    Args:
        addresses: The pod's IP addresses, separated by commas.
        node_hosts: The contents of the node's /etc/hosts, which hostNetwork pods inherit.
    """
    if pod.spec.host_network:
        lines = [f"{HEADER[:-1]} (host network).", *node_hosts.splitlines()]
    else:
        name = pod_hostname(pod, config.node_name)
        full = pod_fqdn(pod, config.cluster_domain)
        names = f"{full}\t{name}" if full else name
        lines = [
            HEADER,
            *STANDARD_HOSTS_ENTRIES,
            *(f"{address}\t{names}" for address in addresses.split(",") if address),
        ]
    if pod.spec.host_aliases:
        lines += ["", "# Entries added by HostAliases."]
        lines += ["\t".join((alias.ip, *alias.hostnames)) for alias in pod.spec.host_aliases]
    return "".join(f"{line}\n" for line in lines)


def resolv_conf(
    pod: core_v1.Pod, config: KubeletConfig, node_file: str, *, upstream_files: Iterable[str] = ()
) -> str:
    """Return the contents of a pod's /etc/resolv.conf.

    Args:
        node_file: The contents of the node's resolv.conf.
        upstream_files: The contents of the resolv.conf files of the node's local resolver. They are used if
            the pod cannot reach any name server in `node_file`.
    """
    policy = pod.spec.dns_policy or "ClusterFirst"
    if policy == "ClusterFirst" and pod.spec.host_network:
        policy = "Default"
    node = parse(node_file)
    if policy == "None":
        resolver = ResolverConfig()
    elif policy == "Default" or not config.cluster_dns:
        resolver = node
        if not pod.spec.host_network:
            # A pod cannot reach the node's loopback address or a link-local address on the node's LAN.
            candidates = (_reachable(text) for text in (node_file, *upstream_files))
            resolver.nameservers = next(filter(None, candidates), [])
        if not resolver.nameservers:
            # The cluster DNS server forwards to whichever servers the node has or gets later. That also works
            # for a program that reads this file only once, before the node has a DHCP lease.
            resolver.nameservers = list(config.cluster_dns)
    else:
        domain = config.cluster_domain
        cluster_searches = [f"{pod.metadata.namespace}.svc.{domain}", f"svc.{domain}", domain]
        resolver = ResolverConfig(list(config.cluster_dns), cluster_searches + node.searches, {"ndots": "5"})
    if pod.spec.dns_config is not None:
        _merge(resolver, pod.spec.dns_config)
    return resolver.text()


def _reachable(text: str) -> list[str]:
    """Return the name servers in a resolv.conf that also work from another network namespace."""
    servers = parse(text).nameservers
    return [
        each for each in servers if not each.startswith(("127.", "fe80:")) and each not in {"::1", "0.0.0.0"}
    ]


def parse(text: str) -> ResolverConfig:
    """Parse the contents of a resolv.conf file."""
    resolver = ResolverConfig()
    for line in text.splitlines():
        fields = line.split()
        if len(fields) < 2 or line.lstrip().startswith(("#", ";")):
            continue
        if fields[0] == "nameserver":
            resolver.nameservers.append(fields[1])
        elif fields[0] in ("search", "domain"):
            resolver.searches = [word for word in fields[1:] if word != "."]
        elif fields[0] == "options":
            resolver.options |= {
                name: value for name, _, value in (word.partition(":") for word in fields[1:])
            }
    return resolver


def _merge(resolver: ResolverConfig, desired: core_v1.PodDNSConfig) -> None:
    resolver.nameservers = list(dict.fromkeys((*resolver.nameservers, *desired.nameservers)))
    resolver.searches = list(dict.fromkeys((*resolver.searches, *desired.searches)))
    resolver.options |= {option.name: option.value for option in desired.options}
