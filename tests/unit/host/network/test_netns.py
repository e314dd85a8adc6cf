"""Tests the errors for a network namespace that cannot be entered."""

import asyncio

import pytest

from edgekube.host.network.netns import connect_in


async def test_connecting_inside_a_missing_network_namespace_raises_file_not_found():
    with pytest.raises(FileNotFoundError):
        await asyncio.wait_for(connect_in("/run/netns/ekn-none", "127.0.0.1", 1), 5)


async def test_connecting_inside_a_network_namespace_raises_os_error_if_the_path_is_not_a_namespace(tmp_path):
    (tmp_path / "plain").touch()
    with pytest.raises(OSError, match="cannot enter the network namespace"):
        await connect_in(str(tmp_path / "plain"), "127.0.0.1", 1)
