"""A context for calling one reconciler directly. The test fills the caches, and the writes are recorded."""

from unittest.mock import AsyncMock, Mock

from edgekube.api.kinds.core_v1 import NODES
from edgekube.client.control.informer import Informers
from edgekube.server.controllers.context import ControllerContext, ControllerOptions
from tests.support.controllers.placement import placement_of


def offline_context(objects, **options):
    """Return a context without an API server. `objects` has a list of cached objects for each resource."""
    client = AsyncMock()
    client.transport.do.return_value = b'{"metadata": {}}'
    informers = Informers(client)
    for resource, items in objects.items():
        for each in items:
            informers.of(resource).set(each)
    placement = AsyncMock(side_effect=lambda: placement_of(informers.of(NODES)))
    return ControllerContext(
        client=client,
        informers=informers,
        options=ControllerOptions(placement=placement, **options),
        events=Mock(),
    )


def record_writes(monkeypatch, module):
    """Replace each ObjectWriter that a module creates with one mock, and return that mock."""
    writer = AsyncMock()
    writer.create.side_effect = writer.update.side_effect = lambda obj, **_options: obj
    monkeypatch.setattr(module, "ObjectWriter", lambda *_: writer)
    return writer
