"""Tests of single reads. tests/unit/apiserver/test_memory_pressure_tls.py uses real connections."""

import asyncio

from edgekube.lib.net.single_use_connector import PARSE_BYTES, _LimitedResponses


async def test_input_after_the_complete_response_is_not_parsed():
    body = bytes(2 * PARSE_BYTES)
    response = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    protocol = _LimitedResponses(asyncio.get_running_loop())
    protocol.set_response_params()

    protocol.data_received(3 * response)

    # The second response starts in the piece that ends the first one, so its headers are still parsed.
    assert len(protocol) == 2
    _, first_body = await protocol.read()
    assert await first_body.read() == body
