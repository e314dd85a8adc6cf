"""The machine's name servers are followed as it moves to other networks."""

import asyncio

import pytest

from edgekube.app.agent.nameservers import follow, read

OWN = ("10.96.0.10",)


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("search lan\nnameserver 192.168.1.1\nnameserver fd00::1\n", ("192.168.1.1", "fd00::1")),
        ("nameserver 10.96.0.10\nnameserver fe80::1%eth0\nnameserver router\nnameserver\n", ()),
        ("", ()),
    ],
)
def test_reads_what_can_be_asked(tmp_path, text, servers):
    settings = tmp_path / "resolv.conf"
    assert read(OWN, settings=settings) == ()
    settings.write_text(text)
    assert read(OWN, settings=settings) == servers


@pytest.mark.looptime
async def test_tells_of_others_and_keeps_the_last(tmp_path):
    settings = tmp_path / "resolv.conf"
    told = []
    settings.write_text("nameserver 192.168.1.1\n")
    following = asyncio.create_task(follow(OWN, told.append, settings=settings))
    await asyncio.sleep(11)
    # Without a lease there are none for a while.
    for text in ("", "nameserver 172.16.0.1\n", "# again\nnameserver 172.16.0.1\n"):
        settings.write_text(text)
        await asyncio.sleep(11)
    assert told == [("172.16.0.1",)]
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)
