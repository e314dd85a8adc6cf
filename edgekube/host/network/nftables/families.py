"""Describes the differences between IPv4 and IPv6 in nftables, so that rules are written once."""

import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from edgekube.host.network.nftables import expressions as nft
from edgekube.host.network.nftables.transaction import ADDRESS, ADDRESS6, IPV4, IPV6, DataType


@dataclass(frozen=True, slots=True)
class AddressFamily:
    """The expressions and constants that nftables rules need for one IP family.

    `registers` is the number of 4-byte registers that one address occupies.
    """

    number: int
    name: str
    """The name of the family in nft(8), which is "ip" or "ip6"."""
    field: DataType
    registers: int
    source: Callable[[int], bytes]
    destination: Callable[[int], bytes]
    unspecified: bytes
    """The packed unspecified address, which is never the source of a forwarded packet."""
    loopback: str
    """The CIDR of the loopback addresses."""
    reject_codes: tuple[int, int]
    """The ICMP codes for "port unreachable" and "protocol unreachable". IPv6 uses the first code for both."""
    pack: Callable[[str], bytes]

    @property
    def original_destination(self) -> bytes:
        """The nftables expression that loads a packet's destination address from before NAT."""
        return nft.load_original_destination(self.number)

    @property
    def reject(self) -> bytes:
        """The expression that rejects a packet with ICMP "port unreachable"."""
        return nft.reject(self.reject_codes[0])

    @property
    def reject_protocol(self) -> bytes:
        """The expression that rejects with "protocol unreachable", or "port unreachable" for IPv6."""
        return nft.reject(self.reject_codes[1])

    @property
    def dnat(self) -> bytes:
        """The DNAT expression that reads its target address and port from nftables registers.

        The address starts at register `FIRST`, and the port follows it.
        """
        return nft.dnat(self.number, port=self.port_register)

    @property
    def port_register(self) -> int:
        """The nftables register for a port that follows an IP address in a concatenated key.

        The address must start at register `FIRST`.
        """
        return nft.FIRST + self.registers

    def __contains__(self, address: str) -> bool:
        """Return whether an address or CIDR belongs to this family."""
        return (":" in address) == (self.number == IPV6)


def _pack6(address: str) -> bytes:
    return socket.inet_pton(socket.AF_INET6, address)


IPV4_FAMILY = AddressFamily(
    number=IPV4,
    name="ip",
    field=ADDRESS,
    registers=1,
    source=nft.load_source,
    destination=nft.load_destination,
    # In RFC 792, code 3 is "port unreachable" and code 2 is "protocol unreachable".
    unspecified=bytes(4),
    loopback="127.0.0.0/8",
    reject_codes=(3, 2),
    pack=socket.inet_aton,
)
IPV6_FAMILY = AddressFamily(
    number=IPV6,
    name="ip6",
    field=ADDRESS6,
    registers=4,
    source=nft.load_source6,
    destination=nft.load_destination6,
    # In RFC 4443, code 4 is "port unreachable".
    unspecified=bytes(16),
    loopback="::1/128",
    reject_codes=(4, 4),
    pack=_pack6,
)
FAMILIES = (IPV4_FAMILY, IPV6_FAMILY)


def family_of(address: str) -> AddressFamily:
    """Return the IP family (IPv4 or IPv6) of an address."""
    return IPV6_FAMILY if ":" in address else IPV4_FAMILY


def cidr_of(cidrs: Iterable[str], family: AddressFamily) -> str:
    """Return the first CIDR that belongs to `family`, or "" if there is none."""
    return next((cidr for cidr in cidrs if cidr in family), "")
