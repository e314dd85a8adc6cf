"""What holds for every controller."""

from edgekube.cloud.open import open_cloud
from edgekube.control.events import EventBroadcaster
from edgekube.control.informer import Informers
from edgekube.control.reconcile import Controller
from edgekube.controllers.all_controllers import CONTROLLERS
from edgekube.controllers.context import ControllerContext, ControllerOptions


async def test_each_waits_for_the_caches_it_reads(api_client):
    """After a server's start an object that is not listed yet would be taken for one that does not exist."""
    options = ControllerOptions(cloud=open_cloud("fake://"))
    unawaited = []
    for build in CONTROLLERS:
        informers = Informers(api_client)
        made = build(
            ControllerContext(api_client, informers, options, EventBroadcaster(api_client, options.clock))
        )
        if isinstance(made, Controller):
            unawaited += [
                (made.name, each.resource.plural) for each in informers if each.synced not in made._synced
            ]
    assert unawaited == []
