"""Tests the rules that apply to every controller."""

from edgekube.client.control.events import EventBroadcaster
from edgekube.client.control.informer import Informers
from edgekube.client.control.reconcile import Controller
from edgekube.server.cloud.open import open_cloud
from edgekube.server.controllers.all_controllers import CONTROLLERS
from edgekube.server.controllers.context import ControllerContext, ControllerOptions


async def test_every_controller_waits_for_its_informer_caches_to_sync(api_client):
    """Otherwise, after a server starts, an object that is not cached yet would be treated as deleted."""
    options = ControllerOptions(cloud=open_cloud("fake://"))
    unawaited = []
    for build in CONTROLLERS:
        informers = Informers(api_client)
        controller = build(
            ControllerContext(api_client, informers, options, EventBroadcaster(api_client, options.clock))
        )
        if isinstance(controller, Controller):
            unawaited += [
                (controller.name, each.resource.plural)
                for each in informers
                if each.synced not in controller._synced
            ]
    assert unawaited == []
