"""Configures the kernel's WireGuard module through generic netlink (uapi/linux/wireguard.h)."""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from typing import Any

from pyroute2.netlink.exceptions import NetlinkError as Refused
from pyroute2.netlink.generic.wireguard import WireGuard

from edgekube.host.network.netlink.messages import NetlinkError
from edgekube.host.network.wireguard.base import DEVICE, PeerCounters, SocketAddress, TunnelPeer


class KernelWireGuard:
    """Configures a WireGuard device through the kernel module.

    Use this object from a single thread that does not run an event loop.
    """

    def __init__(self) -> None:
        self._socket = WireGuard()

    def set_key(self, private_key: bytes) -> tuple[bytes, int]:
        """Set the WireGuard device's private key, and return its public key and UDP port."""
        self._call("set", private_key=b64encode(private_key))
        device = self._call("info")[0]
        return b64decode(device.get_attr("WGDEVICE_A_PUBLIC_KEY")), device.get_attr("WGDEVICE_A_LISTEN_PORT")

    def add_peer(self, peer: TunnelPeer, endpoint: SocketAddress) -> None:
        """Add a WireGuard peer whose UDP address is `endpoint`."""
        address = {"endpoint_addr": endpoint[0], "endpoint_port": endpoint[1]}
        self._call("set", peer={"public_key": b64encode(peer.key), "allowed_ips": peer.cidrs, **address})

    def remove_peer(self, key: bytes) -> None:
        """Remove the WireGuard peer with the given public key."""
        self._call("set", peer={"public_key": b64encode(key), "remove": True})

    def counters(self) -> Mapping[bytes, PeerCounters]:
        """Return the bytes received from and sent to each WireGuard peer, by public key."""
        return {
            b64decode(peer.get_attr("WGPEER_A_PUBLIC_KEY")): PeerCounters(
                received, peer.get_attr("WGPEER_A_TX_BYTES")
            )
            for message in self._call("info")
            for peer in message.get_attr("WGDEVICE_A_PEERS") or ()
            # If a peer is split across several messages, only the first one has its counters.
            if (received := peer.get_attr("WGPEER_A_RX_BYTES")) is not None
        }

    def close(self) -> None:
        """Close the netlink socket."""
        self._socket.close()

    def _call(self, command: str, **values: object) -> list[Any]:
        try:
            return list(getattr(self._socket, command)(DEVICE, **values))
        except Refused as error:
            raise NetlinkError(f"WireGuard {command}", error.code) from error
