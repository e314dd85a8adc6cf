"""Connects pods to the network on Linux with veth pairs and host routes, without a bridge.

Each pod has a network namespace at `/run/netns/ek-<uid>` with an `eth0` interface. The host's end of the veth
pair is named after the pod's address (`ek0af40105` is 10.244.1.5), so names cannot collide. Its alias
contains the pod's UID, so the address file can be rebuilt from the kernel. The pods' gateway is an address of
the node on the interface `ek0`.

Other programs can change any of this. `changed` returns when the kernel reports such a change, and
`set_peers` repairs all differences. Pods keep running, even if they need a new veth pair.
"""

import asyncio
import contextlib
import errno
import logging
import re
import socket
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any, BinaryIO, TypeVar

from edgekube.host.network import netns, sysctl
from edgekube.host.network.base import UNLIMITED, Attachment, Bandwidth, NetworkError, Peer, TrafficCounters
from edgekube.host.network.config import GATEWAY_INTERFACE, NodeNetworkConfig
from edgekube.host.network.netlink.interface_changes import InterfaceChanges
from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.netlink.rtnetlink import Link, Rtnetlink
from edgekube.host.network.netlink.rtnetlink_socket import open_socket
from edgekube.host.network.nftables import (
    broker_filter,
    link_local_filter,
    pod_masquerade,
    tunnel_filter,
    uplink_counter,
)
from edgekube.host.network.nftables.families import IPV4_FAMILY, IPV6_FAMILY
from edgekube.host.network.peer_routes import gateway_of, plan_routes, pod_address6
from edgekube.host.network.pods import (
    destination_filter,
    forwarding,
    managers,
    repair,
    route_overrides,
    route_programming,
    routing_rules,
)
from edgekube.host.network.pods import interfaces as pod_interfaces
from edgekube.host.network.pods import sysctls as network_sysctls
from edgekube.host.network.pods.ipam import PodAddressAllocator
from edgekube.host.network.vxlan import DEVICE
from edgekube.host.network.wireguard.base import DEVICE as TUNNEL_DEVICE
from edgekube.lib.aio import SharedCall, open_in_thread
from edgekube.lib.process.namespaces import is_namespace
from edgekube.lib.supervisor import current_problems

log = logging.getLogger(__name__)

T = TypeVar("T")

_UID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,200}")
_MAX_ALIAS_LENGTH = 255
_UNSUPPORTED = frozenset({errno.ENOENT, errno.EOPNOTSUPP, errno.EAFNOSUPPORT})
"""The errors that mean that the kernel lacks a module."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Pod:
    """The arguments of `attach`, which are needed to repair a pod's network."""

    attachment: Attachment
    gateways: tuple[str, ...]
    """The gateways at the time of the call. A running pod keeps them when the node's pod CIDR changes."""
    hostname: str
    sysctls: Mapping[str, str]
    bandwidth: Bandwidth
    loopback: bool


class PodRules:
    """Writes the pod network's nftables tables and restores them if another program flushes them.

    All calls block.
    """

    def __init__(self) -> None:
        self._vxlan_nodes: frozenset[str] = frozenset()
        self._filters_link_local = True
        """False after the kernel has rejected the rules. IPv4 pods also run without IPv6 netfilter."""

    def ensure(self, config: NodeNetworkConfig, *, afresh: bool, loopback: bool) -> None:
        """Write each nftables table of the pod network that is missing or incomplete.

        Args:
            afresh: Whether to rewrite the masquerading tables even if they are complete.
            loopback: Whether the node can reach hostPorts at 127.0.0.0/8.
        """
        write = pod_masquerade.program if afresh else pod_masquerade.ensure
        if config.pod_cidr:
            write(config.pod_cidr, config.cluster_cidr, config.service_cidr, loopback=loopback)
        if config.pod_cidr6:
            write(config.pod_cidr6, config.cluster_cidr6, config.service_cidr6)
        self.filter_vxlan(self._vxlan_nodes)
        if self._filters_link_local and sysctl.has_ipv6():
            try:
                link_local_filter.ensure()
            except NetlinkError as error:
                if error.number not in _UNSUPPORTED:
                    raise
                self._filters_link_local = False
                log.warning("cannot drop the router advertisements of pods: %s", error)

    def filter_vxlan(self, nodes: frozenset[str]) -> None:
        """Accept VXLAN packets only from these node addresses. An empty set removes the filter."""
        (tunnel_filter.ensure if nodes == self._vxlan_nodes else tunnel_filter.program)(nodes)
        self._vxlan_nodes = nodes

    def clear(self, config: NodeNetworkConfig) -> None:
        """Remove the nftables tables for masquerading, filtering and counting uplink traffic."""
        self.filter_vxlan(frozenset())
        broker_filter.clear()
        link_local_filter.clear()
        uplink_counter.clear()
        pod_masquerade.clear(IPV4_FAMILY)
        if config.pod_cidr6:
            pod_masquerade.clear(IPV6_FAMILY)


class LinuxPodNetwork:
    """Implements `PodNetwork` and `PeerRoutes` in this process's network namespace.

    Call `prepare` once before any other method. Calls run one at a time, and a call runs to completion even
    if its caller is canceled. Blocking work (files, sysctls, namespaces, nftables) runs in a worker thread.
    """

    def __init__(self, config: NodeNetworkConfig, state_dir: Path, *, prefix: str = "ek-") -> None:
        self._config = config
        self._prefix = prefix
        self._file = state_dir / "addresses.json"
        self._addresses = _allocator(config, self._file)
        self._ipv6_addresses: dict[str, str] = {}
        """The known IPv6 addresses of pods, by UID."""
        self._mtu = config.mtu
        self._kernel: Rtnetlink | None = None
        self._changes: InterfaceChanges | None = None
        self._pods: dict[str, _Pod] = {}
        """The completely attached pods, by UID. The kubelet attaches all pods again after a restart."""
        self._namespaces: dict[str, BinaryIO] = {}
        """The open network namespace of each pod by UID, from which a deleted file can be restored."""
        self._has_filters = True
        """False after the kernel has rejected a `destination_filter`."""
        self._lock = asyncio.Lock()
        self._running: set[asyncio.Task[object]] = set()
        self._executor = ThreadPoolExecutor(1, thread_name_prefix="network")
        self._rules = PodRules()
        self._sync = SharedCall(lambda: asyncio.to_thread(self._addresses.sync))

    @property
    def config(self) -> NodeNetworkConfig:
        """The current CIDRs and settings of the pod network."""
        return self._config

    @property
    def pod_cidrs(self) -> tuple[str, str]:
        """The IPv4 and IPv6 CIDRs for new pods. The CIDR of an unused IP family is ""."""
        return self._config.pod_cidr, self._config.pod_cidr6

    async def prepare(self) -> None:
        """Set up the node's side of the pod network, and adopt the networks of existing pods.

        The setup covers IP forwarding, the pods' gateway address, Service routes and masquerading.
        """
        await self._run_with_netlink(self._prepare)

    async def renumber(self, pod_cidr: str, pod_cidr6: str = "") -> None:
        """Allocate the addresses of new pods from different pod CIDRs.

        Existing pods keep their addresses and local routes. Other nodes can no longer reach them, so the
        caller should restart them.
        """

        async def work(kernel: Rtnetlink) -> None:
            self._config = replace(self._config, pod_cidr=pod_cidr, pod_cidr6=pod_cidr6)
            self._addresses = _allocator(self._config, self._file)
            await self._prepare(kernel)

        await self._run_with_netlink(work)

    async def reserve(self, uid: str) -> Attachment:
        """Allocate the pod's IP address and create its network namespace, without interfaces."""
        _validate_uid(uid)
        return await self._run_serialized(lambda: self._in_thread(lambda: self._reserve(uid)))

    async def attach(
        self,
        uid: str,
        hostname: str,
        *,
        sysctls: Mapping[str, str],
        bandwidth: Bandwidth = UNLIMITED,
        loopback: bool = False,
    ) -> Attachment:
        """Create a pod's network namespace, interface, addresses and routes.

        Args:
            uid: The UID of the pod.
            hostname: The pod's hostname, which is recorded in the alias of the host's interface.
            sysctls: Kernel settings by name. Only those that start with `net.` are applied.
            bandwidth: The pod's bandwidth limits.
            loopback: Whether connections to 127.0.0.0/8 on the node may be forwarded to the pod's hostPorts.
        """
        _validate_uid(uid)

        async def work(kernel: Rtnetlink) -> Attachment:
            await self._restore_namespace(kernel, uid)
            attachment = await self._in_thread(lambda: self._reserve(uid))
            pod = _Pod(
                attachment=attachment,
                gateways=self._config.gateways,
                hostname=hostname,
                sysctls=sysctls,
                bandwidth=bandwidth,
                loopback=loopback and bool(self._config.pod_cidr),
            )
            await self._attach(kernel, pod)
            self._pods[uid] = pod
            self._sync_addresses()
            return attachment

        return await self._run_with_netlink(work)

    async def detach(self, uid: str) -> None:
        """Remove the pod's namespace and interfaces, then release its address."""
        _validate_uid(uid)
        await self._run_with_netlink(lambda kernel: self._detach(kernel, uid))
        self._sync_addresses()

    async def list(self) -> Sequence[Attachment]:
        """Return the network details of every pod that holds an IP address.

        Pods whose network is only partly set up are included. The caller should complete or remove their
        networks.
        """

        async def work() -> Sequence[Attachment]:
            return self._list()

        return await self._run_serialized(work)

    async def traffic(self, uid: str) -> TrafficCounters:
        """Return the traffic counters of a pod. Raise NetworkError if it is not attached."""

        async def work(kernel: Rtnetlink) -> TrafficCounters:
            address = self._addresses.get(uid)
            link = await kernel.find(pod_interfaces.host_interface_name(address)) if address else None
            if link is None:
                raise NetworkError(f"cannot read the pod's traffic counters: pod {uid} has no interface")
            return link.traffic

        return await self._run_with_netlink(work)

    async def set_peers(
        self, peers: Mapping[str, Peer], *, own: str = "", remote: Sequence[str] = ()
    ) -> None:
        """Route traffic to the pods of each peer, and remove the routes to all other nodes.

        A peer on the same LAN gets a direct route, and other peers get a VXLAN tunnel. Each call also
        restores the interfaces, addresses, routes, sysctls and rules that another program changed.

        Args:
            peers: The other nodes, by node name.
            own: The IP address by which the peers know this node, or "" if it is unknown.
            remote: The pod CIDRs behind the WireGuard tunnel. They are only checked for foreign routes.
        """
        await self._run_with_netlink(lambda kernel: self._set_peers(kernel, peers, own, remote))

    async def changed(self) -> None:
        """Wait until another program may have changed the pod network, which `set_peers` then repairs.

        Changes since the previous call count too. Only one task may wait at a time.
        """
        await self._watcher().wait()

    async def restore(self) -> None:
        """Write the masquerading rules again if another program removed them."""
        await self._run_serialized(lambda: self._in_thread(self._masquerade))

    async def clear(self) -> None:
        """Remove all pod networks and the node's side of the pod network, and close the sockets.

        Sysctls keep their values.
        """
        await self._run_with_netlink(self._clear)
        self.close()

    def close(self) -> None:
        """Close the namespace files and the rtnetlink sockets. The next call opens new sockets."""
        while self._namespaces:
            self._namespaces.popitem()[1].close()
        if self._changes is not None:
            self._changes.close()
            self._changes = None
        if self._kernel is not None:
            self._kernel.close()
            self._kernel = None

    def _watcher(self) -> InterfaceChanges:
        assert self._changes is not None, "`prepare` opens the sockets"
        return self._changes

    def _sync_addresses(self) -> None:
        # Do not wait for the flush. On an SD card, it can take longer than the rest of a pod's startup.
        self._start_task(self._sync())

    def _start_task(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name="pod-network")
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def _run_with_netlink(self, work: Callable[[Rtnetlink], Awaitable[T]]) -> T:
        async def connected() -> T:
            if self._kernel is None:
                # Open the socket in the worker thread's network namespace, which may differ from the
                # caller's.
                self._kernel = Rtnetlink(await open_in_thread(open_socket, self._executor))
            if self._changes is None:
                watch = partial(InterfaceChanges, self._config.cidrs)
                self._changes = await open_in_thread(watch, self._executor)
            return await work(self._kernel)

        return await self._run_serialized(connected)

    async def _run_serialized(self, work: Callable[[], Awaitable[T]]) -> T:
        return await asyncio.shield(self._start_task(self._run_locked(work)))

    async def _run_locked(self, work: Callable[[], Awaitable[T]]) -> T:
        async with self._lock:
            try:
                return await work()
            except OSError as error:
                raise NetworkError(str(error)) from error

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)

    async def _prepare(self, kernel: Rtnetlink) -> None:
        config = self._config
        await self._in_thread(lambda: network_sysctls.enable_forwarding(ipv6=bool(config.pod_cidr6)))
        await self._in_thread(managers.exclude_interfaces)
        await kernel.set_link(pod_interfaces.LOOPBACK_INDEX)
        index = await self._configure_gateway(kernel)
        await routing_rules.add(kernel, config)
        links = await kernel.links()
        self._ipv6_addresses = pod_interfaces.ipv6_addresses_of(links)
        if not self._mtu:
            lans = await route_programming.lan_addresses(kernel)
            self._mtu = plan_routes(
                {}, lans, mode=config.mode, pod_cidr=config.pod_cidr or config.pod_cidr6
            ).pod_mtu
        await self._in_thread(lambda: self._adopt(pod_interfaces.pods_of(links)))
        await self._remove_former_gateways(kernel, index)
        await self._in_thread(lambda: self._masquerade(afresh=True))

    async def _configure_gateway(self, kernel: Rtnetlink) -> int:
        """Create and configure the interface that has the pods' gateway addresses, and return its index."""
        link = await pod_interfaces.ensure_gateway_interface(kernel)
        if self._config.pod_cidr6:
            await self._in_thread(partial(sysctl.enable_ipv6, link.name))
        await pod_interfaces.configure_host_interface(kernel, link, _gateway_interface(self._config))
        self._watcher().watch(link.name, link.index)
        return link.index

    def _adopt(self, found: Mapping[str, str]) -> None:
        """Update the recorded pod IP addresses to match the existing interfaces. This call blocks."""
        self._addresses.adopt(found)
        for uid, address in self._addresses.all().items():
            is_attached = uid in found or self._path(uid).exists()
            if not is_attached and not self._addresses.is_allocatable(address):
                self._addresses.release(uid)

    async def _remove_former_gateways(self, kernel: Rtnetlink, index: int) -> None:
        """Remove the gateway addresses of the node's former pod CIDR once no pod uses that CIDR."""
        if not self._config.pod_cidr:
            return
        network = IPv4Network(self._config.pod_cidr)
        if any(IPv4Address(address) not in network for address in self._addresses.all().values()):
            return
        cluster_network = IPv4Network(self._config.cluster_cidr)
        for item in await kernel.addresses(socket.AF_INET):
            former = (
                IPv4Address(item.address) in cluster_network and item.address not in self._config.gateways
            )
            if item.index == index and former:
                await kernel.remove_address(item.index, item.address)

    def _masquerade(self, *, afresh: bool = False, loopback: bool = False) -> None:
        """Restore IP forwarding and any missing masquerading rules for pod traffic. This call blocks.

        If `afresh` is true, the rules are rewritten even if they are complete.
        """
        loopback = (
            loopback
            or any(pod.loopback for pod in self._pods.values())
            or any(pod_interfaces.allows_loopback_routing(item.interface) for item in self._list())
        )
        network_sysctls.restore_forwarding(ipv6=bool(self._config.pod_cidr6))
        self._rules.ensure(self._config, afresh=afresh, loopback=loopback)

    async def _attach(self, kernel: Rtnetlink, pod: _Pod) -> None:
        """Create the pod's veth pair if needed, and configure both ends."""
        attachment = pod.attachment
        name = attachment.interface
        path = Path(attachment.netns)
        self._watcher().forget(name)
        if attachment.uid not in self._namespaces:
            self._namespaces[attachment.uid] = await self._in_thread(partial(netns.hold, path))
        async with await self._connect_inside(path) as inside:
            inner = await pod_interfaces.ensure_eth0(kernel, inside, name, netns=path, mtu=self._mtu)
            outer = await kernel.find(name)
            if outer is None:
                raise NetworkError(
                    f"interface {name} of pod {attachment.uid} was removed while it was being set up"
                )
            await self._filter_destinations(kernel, attachment, outer)
            # The alias is set after the routes. From then on, they belong to the pod, which may run a VPN.
            is_new = attachment.uid not in pod_interfaces.pods_of([outer])
            gateways = pod.gateways if is_new else ()
            await self._in_thread(
                lambda: network_sysctls.configure_pod(attachment, pod.sysctls, is_new=is_new)
            )
            await pod_interfaces.configure_eth0(
                inside, inner, attachment.addresses, gateways, rate=pod.bandwidth.egress
            )
            await pod_interfaces.pin_gateway(inside, inner, pod.gateways, host_end=name, existing={})
        ipv6_address = next((address for address in attachment.addresses if ":" in address), "")
        self._ipv6_addresses |= {attachment.uid: ipv6_address} if ipv6_address else {}
        if pod.loopback:
            # First add the rules that keep the pod from reaching the node's servers on 127.0.0.0/8.
            await self._in_thread(lambda: self._masquerade(loopback=True))
        await self._configure_host_end(kernel, pod, outer)
        await pod_interfaces.pin_pod(kernel, outer, attachment.addresses, mac=inner.mac, existing={})
        self._watcher().watch_peer(outer, inner)

    async def _filter_destinations(self, kernel: Rtnetlink, attachment: Attachment, link: Link) -> None:
        try:
            if self._has_filters and not await destination_filter.exists(kernel, link):
                await destination_filter.add(kernel, link, attachment.addresses)
        except NetlinkError as error:
            if error.number not in _UNSUPPORTED:
                raise
            self._has_filters = False
            log.warning(
                "pods may receive DHCP requests, because this kernel lacks sch_ingress or cls_bpf: %s", error
            )

    async def _configure_host_end(self, kernel: Rtnetlink, pod: _Pod, link: Link) -> None:
        await self._in_thread(partial(_set_host_sysctls, pod))
        await pod_interfaces.configure_host_interface(kernel, link, _host_end(pod))
        self._watcher().watch(link.name, link.index, mtu=self._mtu, mac=pod_interfaces.host_mac(link.name))

    async def _restore_neighbors(self, kernel: Rtnetlink) -> Sequence[str]:
        """Correct the neighbor entries of each pod's veth pair, and return an error message for each failure.

        A pod may have changed its MAC address, which also deletes its entry for the gateway.
        """
        existing = await kernel.permanent_neighbors()
        attached = {pod.attachment.interface: pod for pod in self._pods.values()}
        errors = []
        for outer in await kernel.links():
            pod = attached.get(outer.name)
            if pod is None or not is_namespace(Path(pod.attachment.netns)):
                continue
            try:
                async with await self._connect_inside(Path(pod.attachment.netns)) as inside:
                    inner = await inside.find("eth0")
                    # The pod may have given this name to another interface.
                    if inner is None or inner.peer_namespace is None:
                        continue
                    self._watcher().watch_peer(outer, inner)
                    await pod_interfaces.pin_pod(
                        kernel, outer, pod.attachment.addresses, mac=inner.mac, existing=existing
                    )
                    pinned = await inside.permanent_neighbors()
                    await pod_interfaces.pin_gateway(
                        inside, inner, pod.gateways, host_end=outer.name, existing=pinned
                    )
            except (NetworkError, OSError) as error:
                errors.append(f"cannot restore the neighbor entries of pod {pod.hostname}: {error}")
        return errors

    async def _connect_inside(self, namespace: Path) -> Rtnetlink:
        return Rtnetlink(
            await open_in_thread(partial(netns.run_inside, namespace, open_socket), self._executor)
        )

    async def _restore_namespace(self, kernel: Rtnetlink, uid: str) -> None:
        """Mount a running pod's network namespace again if its file was deleted, as by `ip netns delete`.

        A new namespace would not contain the running containers.
        """
        address = self._addresses.get(uid)
        path = self._path(uid)
        if address is None or is_namespace(path):
            return
        if held := self._namespaces.get(uid):
            await self._in_thread(partial(netns.mount_again, path, Path(f"/proc/self/fd/{held.fileno()}")))
            return
        # The file was deleted while the agent was stopped.
        link = await kernel.find(pod_interfaces.host_interface_name(address))
        if link is None or link.peer_namespace is None:
            return
        for pid in await self._in_thread(netns.one_process_of_each):
            if await kernel.namespace_id(pid) == link.peer_namespace:
                await self._in_thread(partial(netns.mount_again, path, Path(f"/proc/{pid}/ns/net")))
                return

    async def _repair(self, kernel: Rtnetlink) -> Sequence[str]:
        """Restore the gateway and the network of each pod, and return an error message for each failure."""
        config = self._config
        await self._in_thread(lambda: network_sysctls.enable_forwarding(ipv6=bool(config.pod_cidr6)))
        await self._in_thread(managers.exclude_interfaces)
        state = await repair.observe(kernel)
        desired = [_gateway_interface(config), *map(_host_end, self._pods.values())]
        current_problems().update(
            repair.MANAGER_INTERFERES,
            repair.plan_problems(desired, state, config=config, has_filters=self._has_filters),
        )
        for route in repair.plan_route_removals(desired, state, config=config):
            log.warning("removing another program's route to %s from the pod network", route.target)
            await kernel.remove_route(
                route.target, metric=route.metric, index=route.index, protocol=route.protocol
            )
        repairs = repair.plan_repairs(desired, state)
        for name, difference in repairs.items():
            log.warning("restoring the interface %s, which another program changed: %s", name, difference)
        if GATEWAY_INTERFACE in repairs:
            await self._configure_gateway(kernel)
        errors = []
        for uid, pod in self._pods.items():
            name = pod.attachment.interface
            try:
                await self._restore_namespace(kernel, uid)
                if name not in state.links:
                    await self._attach(kernel, pod)
                    continue
                await self._filter_destinations(kernel, pod.attachment, state.links[name])
                if name in repairs:
                    await self._configure_host_end(kernel, pod, state.links[name])
                else:
                    await self._in_thread(partial(_set_host_sysctls, pod))
            except (NetworkError, OSError) as error:
                errors.append(f"cannot restore the network of pod {pod.hostname}: {error}")
        return errors

    def _reserve(self, uid: str) -> Attachment:
        attachment = self._attachment(uid, self._addresses.allocate(uid))
        netns.create(Path(attachment.netns))
        return attachment

    async def _detach(self, kernel: Rtnetlink, uid: str) -> None:
        address = self._addresses.get(uid)
        self._pods.pop(uid, None)
        if held := self._namespaces.pop(uid, None):
            held.close()
        if address is not None:
            name = pod_interfaces.host_interface_name(address)
            self._watcher().forget(name)
            await kernel.remove_link(name)
        await self._in_thread(lambda: self._release(uid, address))

    def _release(self, uid: str, address: str | None) -> None:
        """Remove a pod's network namespace, and then release its IP address. This call blocks."""
        netns.remove(self._path(uid))
        if address is not None:
            for each in self._attachment(uid, address).addresses:
                _delete_flows(each)
            self._ipv6_addresses.pop(uid, None)
            self._addresses.release(uid)

    def _list(self) -> Sequence[Attachment]:
        return [self._attachment(uid, address) for uid, address in self._addresses.all().items()]

    async def _set_peers(
        self, kernel: Rtnetlink, peers: Mapping[str, Peer], own: str, remote: Sequence[str]
    ) -> None:
        await self._in_thread(self._masquerade)
        config = self._config
        errors = await self._repair(kernel)
        await routing_rules.add(kernel, config)
        plan = plan_routes(
            peers,
            await route_programming.lan_addresses(kernel),
            mode=config.mode,
            own=own,
            pod_cidr=config.pod_cidr or config.pod_cidr6,
            pod_cidr6=config.pod_cidr6 if config.pod_cidr else "",
        )
        problems = await route_programming.program_routes(
            kernel,
            plan,
            own=config.gateways,
            set_sysctls=lambda: self._in_thread(
                partial(network_sysctls.configure_vxlan, ipv6=bool(config.pod_cidr6))
            ),
        )
        nodes = frozenset(peer.address for peer in peers.values()) if plan.device else frozenset[str]()
        await self._in_thread(lambda: self._rules.filter_vxlan(nodes))
        self._mtu = config.mtu or plan.pod_mtu or self._mtu
        await self._update_pod_mtus(kernel)
        errors = [*errors, *await self._restore_neighbors(kernel)]
        await self._check_host_settings(kernel, own, remote)
        unreachable = [
            f"no route to {peers[name].pod_cidr} via {peers[name].address} ({name}): {reason}"
            for name, reason in plan.unreachable.items()
        ]
        if errors or unreachable or problems:
            raise NetworkError("; ".join([*errors, *unreachable, *problems]))

    async def _check_host_settings(self, kernel: Rtnetlink, own: str, remote: Sequence[str]) -> None:
        """Restore or report the host's settings that keep packets from using the programmed routes."""
        state = await repair.observe(kernel)
        disabled = await self._in_thread(network_sysctls.without_forwarding) if self._config.pod_cidr else ()
        plan = forwarding.plan(disabled, state, own=own)
        for name in plan.enable:
            log.info("enabling IP forwarding on %s, because pods need it", name)
            await self._in_thread(partial(sysctl.enable_ipv4_forwarding, name))
        current_problems().update(forwarding.FORWARDING_DISABLED, plan.problems)
        overrides = await route_overrides.find_problems(
            kernel, state, self._config, node_ip=own, remote=remote
        )
        current_problems().update(route_overrides.ROUTE_OVERRIDDEN, overrides)

    async def _update_pod_mtus(self, kernel: Rtnetlink) -> None:
        """Apply the current MTU to the interfaces of existing pods."""
        attached = {item.interface: Path(item.netns) for item in self._list()} if self._mtu else {}
        for outer in await kernel.links() if attached else ():
            path = attached.get(outer.name)
            if path is None or outer.mtu == self._mtu or not is_namespace(path):
                continue
            async with await self._connect_inside(path) as pod:
                inner = await pod.find("eth0")
                if inner is not None:
                    await pod.set_link(inner.index, mtu=self._mtu)
            # Change the host's end last, because its MTU shows whether the pod has been updated.
            await kernel.set_link(outer.index, up=outer.up, mtu=self._mtu)
            self._watcher().watch(outer.name, outer.index, mtu=self._mtu, mac=outer.mac)

    async def _clear(self, kernel: Rtnetlink) -> None:
        links = await kernel.links()
        await self._in_thread(lambda: self._addresses.adopt(pod_interfaces.pods_of(links)))
        for uid in self._addresses.all():
            await self._detach(kernel, uid)
        for link in await kernel.links():
            if pod_interfaces.is_pod_interface(link.name) or link.name in {
                GATEWAY_INTERFACE,
                DEVICE,
                TUNNEL_DEVICE,
            }:
                await kernel.remove_link(link.name)
        for route in await kernel.routes():
            await kernel.remove_route(route.target)
        await routing_rules.remove(kernel, self._config)
        await self._in_thread(lambda: self._rules.clear(self._config))
        await self._in_thread(managers.remove_files)

    def _attachment(self, uid: str, number: str) -> Attachment:
        config = self._config
        ipv6_address = (
            self._ipv6_addresses.get(uid) or pod_address6(config.pod_cidr6, number)
            if config.pod_cidr6
            else ""
        )
        addresses = [number, ipv6_address] if config.pod_cidr else [ipv6_address, ""]
        first, second = reversed(addresses) if config.ipv6_first and all(addresses) else addresses
        return Attachment(
            uid, str(self._path(uid)), first, pod_interfaces.host_interface_name(number), second
        )

    def _path(self, uid: str) -> Path:
        return Path("/run/netns") / f"{self._prefix}{uid}"


def _gateway_interface(config: NodeNetworkConfig) -> repair.HostInterface:
    families = ((config.pod_cidr, config.service_cidr), (config.pod_cidr6, config.service_cidr6))
    return repair.HostInterface(
        name=GATEWAY_INTERFACE,
        addresses=(*config.gateways, *config.addresses),
        # Without a default route a ClusterIP would be unreachable before NAT sees the packet.
        routes={services: gateway_of(pods) for pods, services in families if pods and services},
    )


def _host_end(pod: _Pod) -> repair.HostInterface:
    attachment = pod.attachment
    ipv6_addresses = [address for address in attachment.addresses if ":" in address]
    return repair.HostInterface(
        name=attachment.interface,
        # Unlike ARP, NDP answers only on the interface that has the address.
        addresses=tuple(gateway for gateway in pod.gateways if ":" in gateway),
        routes=dict.fromkeys(map(pod_interfaces.host_cidr, attachment.addresses), ""),
        alias=" ".join((attachment.uid, pod.hostname, *ipv6_addresses)).rstrip()[:_MAX_ALIAS_LENGTH],
        mac=pod_interfaces.host_mac(attachment.interface),
        rate=pod.bandwidth.ingress,
    )


def _set_host_sysctls(pod: _Pod) -> None:
    network_sysctls.configure_host_end(pod.attachment, loopback=pod.loopback)


def _allocator(config: NodeNetworkConfig, file: Path) -> PodAddressAllocator:
    return PodAddressAllocator(
        config.allocation_cidr, file, reserved=frozenset({gateway_of(config.allocation_cidr)})
    )


def _delete_flows(address: str) -> None:
    """Delete a removed pod's conntrack entries, so that the next pod does not inherit them."""
    from edgekube.host.network.nftables.conntrack import delete_pod_flows  # noqa: PLC0415 - not needed until a pod is removed

    with contextlib.suppress(NetlinkError):  # The kernel may lack connection tracking.
        delete_pod_flows(address)


def _validate_uid(uid: str) -> None:
    if not _UID.fullmatch(uid):
        raise NetworkError(f"pod UID {uid!r} cannot be used as a file name")
