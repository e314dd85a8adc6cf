"""Tests the typed client against the real API server."""

from edgekube.api.kinds.core_v1 import NAMESPACES


async def test_watch_bookmark_event_is_decoded_with_a_resource_version_and_no_object(api_client):
    options = {"sendInitialEvents": "true", "resourceVersionMatch": "NotOlderThan"}
    async for event in api_client.watch(NAMESPACES, options=options):
        if event.type == "BOOKMARK":
            assert int(event.resource_version) > 0
            assert event.object is None
            break
