"""Tests that the agent follows changes to resolv.conf when the machine moves to another network."""

import asyncio

import pytest

from edgekube.agent.app.nameservers import follow, read

CLUSTER_DNS = ("10.96.0.10",)


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("search lan\nnameserver 192.168.1.1\nnameserver fd00::1\n", ("192.168.1.1", "fd00::1")),
        ("nameserver 10.96.0.10\nnameserver fe80::1%eth0\nnameserver router\nnameserver\n", ()),
        ("", ()),
    ],
)
def test_reading_resolv_conf_returns_only_usable_upstream_nameservers(tmp_path, text, servers):
    settings = tmp_path / "resolv.conf"
    assert read(CLUSTER_DNS, settings=settings) == ()
    settings.write_text(text)
    assert read(CLUSTER_DNS, settings=settings) == servers


@pytest.mark.looptime
async def test_resolv_conf_watcher_reports_the_first_nameservers_and_each_nonempty_change_once(tmp_path):
    settings = tmp_path / "resolv.conf"
    reported = []
    settings.write_text("nameserver 192.168.1.1\n")
    following = asyncio.create_task(follow(CLUSTER_DNS, reported.append, settings=settings))
    await asyncio.sleep(11)
    # The file lists no name servers while the machine has no DHCP lease.
    for text in ("", "nameserver 172.16.0.1\n", "# again\nnameserver 172.16.0.1\n"):
        settings.write_text(text)
        await asyncio.sleep(11)
    assert reported == [("192.168.1.1",), ("172.16.0.1",)]
    following.cancel()
    await asyncio.gather(following, return_exceptions=True)
