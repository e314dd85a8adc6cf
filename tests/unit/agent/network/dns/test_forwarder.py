"""Tests when the upstream DNS servers count as failing."""

import pytest

from edgekube.agent.network.dns import forwarder
from edgekube.agent.network.dns.upstreams import Upstreams

QUERY = bytes.fromhex("0000 0100 0001 0000 0000 0000 016100 0001 0001")


@pytest.mark.parametrize("failure", ["SERVFAIL", "REFUSED", "no response"])
async def test_server_fails_only_while_the_root_zone_fails_too(monkeypatch, failure):
    async def respond(query, _server):
        fails = is_broken or len(query) == len(QUERY)
        if fails and failure == "no response":
            raise TimeoutError
        return query[:2] + bytes((0x81, (5 if failure == "REFUSED" else 2) * fails)) + query[4:]

    monkeypatch.setattr(forwarder, "_query_udp", respond)
    upstreams = Upstreams([("127.0.0.1", 53)], ())
    for is_broken in (False, True, False):
        await upstreams.forwarder_for(("a",)).resolve(QUERY)
        assert [each.reason for each in await upstreams.find_problems()] == ["UpstreamDnsFailing"] * is_broken
