"""What differs between IPv4 and IPv6 in nftables rules; everything else is written once."""

import socket
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from edgekube.network.nftables import expressions as nft
from edgekube.network.nftables.transaction import ADDRESS, ADDRESS6, IPV4, IPV6, DataType


@dataclass(frozen=True, slots=True)
class AddressFamily:
    """How a family's tables load, hold and compare addresses; `registers` is how many an address takes."""

    number: int
    name: str
    """What nft(8) calls it."""
    field: DataType
    registers: int
    source: Callable[[int], bytes]
    destination: Callable[[int], bytes]
    nobody: bytes
    """The unspecified address, which no packet that is forwarded comes from."""
    loopback: str
    """Addresses that never leave the machine, as a CIDR."""
    refusal_codes: tuple[int, int]
    """ICMP codes of type unreachable for a port, and for a whole protocol (the same where the family has no other)."""
    pack: Callable[[str], bytes]

    @property
    def original_destination(self) -> bytes:
        """Loads where the client sent to, before NAT."""
        return nft.load_original_destination(self.number)

    @property
    def reject(self) -> bytes:
        """Refuses a packet: port unreachable."""
        return nft.reject(self.refusal_codes[0])

    @property
    def reject_protocol(self) -> bytes:
        """Refuses a whole protocol, where the family has a word for that; else as `reject`."""
        return nft.reject(self.refusal_codes[1])

    @property
    def dnat(self) -> bytes:
        """Sends to the address and port in the registers from FIRST on."""
        return nft.dnat(self.number, port=self.port_register)

    @property
    def port_register(self) -> int:
        """The register after an address."""
        return nft.FIRST + self.registers

    def __contains__(self, address: str) -> bool:
        """Tell whether an address or CIDR is of this family."""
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
    # RFC 792: 3 is port unreachable, 2 protocol unreachable.
    nobody=bytes(4),
    loopback="127.0.0.0/8",
    refusal_codes=(3, 2),
    pack=socket.inet_aton,
)
IPV6_FAMILY = AddressFamily(
    number=IPV6,
    name="ip6",
    field=ADDRESS6,
    registers=4,
    source=nft.load_source6,
    destination=nft.load_destination6,
    # RFC 4443: 4 is port unreachable.
    nobody=bytes(16),
    loopback="::1/128",
    refusal_codes=(4, 4),
    pack=_pack6,
)
FAMILIES = (IPV4_FAMILY, IPV6_FAMILY)


def family_of(address: str) -> AddressFamily:
    """Return the family of an address."""
    return IPV6_FAMILY if ":" in address else IPV4_FAMILY


def cidr_of(cidrs: Iterable[str], family: AddressFamily) -> str:
    """Return the first CIDR of a family, "" if there is none."""
    return next((cidr for cidr in cidrs if cidr in family), "")
