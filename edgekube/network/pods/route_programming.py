"""
Programs the planned routes and tunnels to other nodes' pods: reads the kernel's, writes the difference.

Only what is ours is touched: routes marked with our protocol number that have a gateway, and the VXLAN
device with all its entries.
"""

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from edgekube.network import vxlan
from edgekube.network.base import NetworkError
from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.netlink.rtnetlink import Rtnetlink
from edgekube.network.peer_routes import LanAddress, NextHop, RoutePlan, TunnelEndpoint, mac_of
from edgekube.network.vxlan import VxlanDevice

_UNREACHABLE = {errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.ENODEV, errno.ENETDOWN}
"""Errors for a gateway that is on no LAN of this node (any more)."""


async def lan_addresses(kernel: Rtnetlink) -> list[LanAddress]:
    """Return this node's own addresses, without those of the pod network's interfaces."""
    usable = {
        link.index: link
        for link in await kernel.links()
        if link.up and not link.loopback and not link.name.startswith("ek")
    }
    return [
        LanAddress(item.index, item.address, item.prefix, usable[item.index].mtu)
        for item in await kernel.addresses()
        if item.index in usable
    ]


async def program_routes(
    kernel: Rtnetlink, plan: RoutePlan, *, own: Sequence[str], device_added: Callable[[], Awaitable[None]]
) -> Sequence[str]:
    """
    Program `plan`; `own` are this node's addresses in its pod CIDRs. Returns failures, as sentences.

    `device_added` is called before the VXLAN device is switched on.

    Tunnel entries are made before the route that needs them and removed after it.
    """
    problems: list[str] = []
    device = None
    try:
        device = await _ensure_device(kernel, plan, own, device_added) if plan.device else None
    except NetworkError as error:
        # The routes are good without it.
        problems.append(str(error))
    had = await _put_entries(kernel, device, plan) if device is not None else None
    problems += await _program(kernel, plan, device, own)
    if device is not None and had is not None:
        await _remove_entries(kernel, device, plan, had)
    elif not plan.device and await vxlan.find_device(kernel) is not None:
        await kernel.remove_link(vxlan.DEVICE)
    return problems


async def _ensure_device(
    kernel: Rtnetlink, plan: RoutePlan, own: Sequence[str], device_added: Callable[[], Awaitable[None]]
) -> VxlanDevice:
    mac = mac_of(own[0])
    mtu = plan.device_mtu
    have = await vxlan.find_device(kernel)
    if have is not None and (not have.is_ours or have.mac != mac or have.local != plan.source):
        # VNI, port and the family that carries it (which the MAC tells) cannot be changed in place.
        await kernel.remove_link(vxlan.DEVICE)
        have = None
    if have is None:
        try:
            await vxlan.add_device(kernel, mac, mtu, ipv6=":" in own[0], local=plan.source)
        except NetlinkError as error:
            if error.number == errno.EOPNOTSUPP:
                raise NetworkError(
                    "nodes on other LANs need VXLAN, which this kernel lacks: modprobe vxlan "
                    "(Ubuntu on a Raspberry Pi: apt install linux-modules-extra-raspi)"
                ) from error
            raise
        have = await vxlan.find_device(kernel)
    if have is None:
        raise NetworkError(f"interface {vxlan.DEVICE} was removed while it was being set up")
    if not have.up or have.mtu != mtu:
        await device_added()
        await kernel.set_link(have.index, mtu=mtu)
    there = {item.address for item in await kernel.addresses() if item.index == have.index}
    for address in own:
        if address not in there:
            # Replies to what this node itself sends must come back by the tunnel.
            await kernel.add_address(have.index, address)
    return have


@dataclass(frozen=True, slots=True)
class _Entries:
    """The device's entries before the change: MACs by address, nodes by MAC."""

    neighbours: Mapping[str, bytes]
    forwarding: Mapping[bytes, str]


async def _put_entries(kernel: Rtnetlink, device: VxlanDevice, plan: RoutePlan) -> _Entries:
    have = _Entries(
        await vxlan.neighbours(kernel, device.index), await vxlan.forwarding_entries(kernel, device.index)
    )
    for end in plan.tunnels.values():
        if have.neighbours.get(end.gateway) != end.mac:
            await vxlan.put_neighbour(kernel, device.index, end.gateway, end.mac)
    # A peer's tunnels of both families end at one MAC.
    for mac, remote in {(end.mac, end.remote) for end in plan.tunnels.values()}:
        if have.forwarding.get(mac) != remote:
            await vxlan.put_forwarding_entry(kernel, device.index, mac, remote)
    return have


async def _remove_entries(kernel: Rtnetlink, device: VxlanDevice, plan: RoutePlan, had: _Entries) -> None:
    wanted = {end.gateway: end.mac for end in plan.tunnels.values()}
    for address in had.neighbours.keys() - wanted.keys():
        await vxlan.remove_neighbour(kernel, device.index, address)
    for mac in had.forwarding.keys() - set(wanted.values()):
        await vxlan.remove_forwarding_entry(kernel, device.index, mac)


async def _program(
    kernel: Rtnetlink, plan: RoutePlan, device: VxlanDevice | None, own: Sequence[str]
) -> Sequence[str]:
    sources = {":" in address: address for address in own}
    wanted: dict[str, NextHop] = dict(plan.routes)
    if device is not None:
        wanted |= {cidr: _next_hop(end, device) for cidr, end in plan.tunnels.items()}
    have = {
        route.target: NextHop(route.gateway, route.index) for route in await kernel.routes() if route.gateway
    }
    for target in have.keys() - wanted.keys():
        await kernel.remove_route(target)
    problems = []
    for target in sorted(cidr for cidr, hop in wanted.items() if have.get(cidr) != hop):
        hop = wanted[target]
        tunnelled = target in plan.tunnels
        source = sources.get(":" in hop.gateway, "") if tunnelled else ""
        try:
            await kernel.add_route(
                target, index=hop.index, gateway=hop.gateway, source=source, onlink=tunnelled
            )
        except NetlinkError as error:
            if error.number not in _UNREACHABLE:
                raise
            await kernel.remove_route(target)
            problems.append(f"no route to {target} by {hop.gateway}: {error}")
    return problems


def _next_hop(end: TunnelEndpoint, device: VxlanDevice) -> NextHop:
    return NextHop(end.gateway, device.index)
