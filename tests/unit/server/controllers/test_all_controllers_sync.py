"""Tests that no control loop can mistake a cache that has not synced for an empty cache."""

from edgekube.client.control.informer import Informer, Informers
from edgekube.client.control.object_cache import Subset
from edgekube.client.control.reconcile import Controller
from edgekube.protocol.topics import Topics
from edgekube.server.controllers.all_controllers import build_controllers
from edgekube.server.controllers.context import ControllerOptions
from edgekube.server.hub.hub import Hub
from edgekube.testing.board import FakeClock
from edgekube.testing.transport import MemoryBroker, MemoryTransport


def caches_not_awaited(controller):
    """Return the names of the reconciler's informer attributes for which `controller` does not wait."""
    reconciler = controller.reconciler
    return [
        f"{controller.name}: {name}"
        for name in dir(reconciler)
        if isinstance(cache := getattr(reconciler, name), Informer | Subset)
        and cache.synced not in controller._synced
    ]


async def test_controllers_of_the_server_wait_for_every_cache_that_they_read(api_client):
    informers = Informers(api_client)
    hub = Hub(
        MemoryTransport(MemoryBroker(), client_id="hub"),
        api_client,
        informers,
        Topics("c"),
        epoch="hub",
        clients=lambda _node: api_client,
        system_clock=FakeClock(),
    )
    parts = (*build_controllers(api_client, informers, ControllerOptions()), *hub.controllers)
    controllers = [part for part in parts if isinstance(part, Controller)]
    assert [name for each in controllers for name in caches_not_awaited(each)] == []
    controllers[0]._synced.clear()
    assert caches_not_awaited(controllers[0])
