"""A DNS server for tests: `python name_server.py LISTEN_ADDRESS NAME=IPV4_ADDRESS ...`."""

import sys

from dnslib import QTYPE, RCODE, RR, A
from dnslib.server import DNSServer


class Resolver:
    """Responds with the given A records, and with NXDOMAIN for every other name."""

    def __init__(self, records: dict[str, str]) -> None:
        self._records = records

    def resolve(self, request, _handler):
        reply = request.reply()
        address = self._records.get(str(request.q.qname).rstrip(".").lower())
        if address is None:
            reply.header.rcode = RCODE.NXDOMAIN
        elif request.q.qtype == QTYPE.A:
            reply.add_answer(RR(request.q.qname, rdata=A(address), ttl=60))
        return reply


if __name__ == "__main__":
    resolver = Resolver(dict(record.split("=") for record in sys.argv[2:]))
    DNSServer(resolver, address=sys.argv[1]).start()
