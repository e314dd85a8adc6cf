"""Tests of the sessions of the page that `edgekube dashboard` serves on a laptop."""

from edgekube.client.kubeconfig import ClientConfig
from edgekube.server.dashboards.web.local_server import LaptopSessions


async def test_only_the_first_use_of_the_shown_code_starts_a_session():
    codes = []
    user = ClientConfig("https://127.0.0.1")
    sessions = LaptopSessions(user, codes.append)
    assert not await sessions.sign_in("guess", "attacker")
    assert await sessions.sign_in(codes[0], "owner")
    assert not await sessions.sign_in(codes[0], "attacker")
    assert await sessions.user_of("owner") == user
    assert await sessions.user_of("attacker") is None
