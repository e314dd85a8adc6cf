"""Tests of each condition for using a sign-in link."""

from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from edgekube.api.kinds.core_v1 import SECRETS
from edgekube.server.dashboards.web.stored_sessions import StoredSessions, _key_of
from tests.support.fixed_objects import DELETED, FixedObjects, changed

RENAMED = {"metadata.name": _key_of("dashboard-link-", "chosen").name}


async def signs_in(
    *, user="ann", age_seconds=0, changes=None, is_valid=True, is_used=False, key=b"key", code=""
):
    first = FixedObjects()
    issuer = StoredSessions(first.client, Mock(), key=key, is_valid=None, clock=lambda: 0.0)
    issued_code = await issuer.create_link(user, (), origin=b"")
    link = changed(first.writes[0].body, changes or {})
    second = FixedObjects() if is_used else FixedObjects((SECRETS, link))
    sessions = StoredSessions(
        second.client,
        Mock(),
        key=b"key",
        is_valid=AsyncMock(return_value=is_valid),
        clock=lambda: age_seconds,
    )
    sessions.informer.set(msgspec.convert(link, SECRETS.type))
    return await sessions.sign_in(code or issued_code, "cookie")


@pytest.mark.parametrize(
    "fault",
    [
        {"user": ""},
        {"age_seconds": 600},
        {"age_seconds": -300},
        {"changes": DELETED},
        {"changes": RENAMED, "code": "chosen"},
        {"is_valid": False},
        {"is_used": True},
        {"key": b"other"},
    ],
)
async def test_invalid_link_starts_no_session(fault):
    assert await signs_in()
    assert not await signs_in(**fault)
