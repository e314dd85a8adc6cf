"""Server-side table printers, which define the columns that `kubectl get` shows.

Read `base` first for the `Printer` type. The other modules define printers for related resources, and
`printer_of` selects the one for a resource. To support a new kind, add an entry to the `PRINTERS` mapping of
the matching module.
"""

from collections.abc import Mapping

from edgekube.api.resource import AnyResource
from edgekube.apiserver.printers import (
    autoscaling_and_quotas,
    batch,
    boards,
    cluster,
    config,
    custom,
    devices,
    events,
    local_volumes,
    networking,
    nodes,
    pods,
    pushed_images,
    rbac,
    rollouts,
    services,
    storage,
    volumes,
    workloads,
)
from edgekube.apiserver.printers.base import Column, Printer, columns, name

DEFAULT = Printer(
    columns(Column("Created At", type="date")),
    lambda obj, _now: [name(obj), obj["metadata"].get("creationTimestamp", "")],
)

PRINTERS: Mapping[str, Printer] = {
    **boards.PRINTERS,
    **config.PRINTERS,
    **devices.PRINTERS,
    **events.PRINTERS,
    **nodes.PRINTERS,
    **pods.PRINTERS,
    **local_volumes.PRINTERS,
    **pushed_images.PRINTERS,
    **rbac.PRINTERS,
    **rollouts.PRINTERS,
    **services.PRINTERS,
    **volumes.PRINTERS,
    **networking.PRINTERS,
    **storage.PRINTERS,
    **cluster.PRINTERS,
    **workloads.PRINTERS,
    **batch.PRINTERS,
    **autoscaling_and_quotas.PRINTERS,
}


def printer_of(resource: AnyResource) -> Printer:
    """Return the table printer for a resource, or a default one that shows the creation time."""
    if resource.custom is not None:
        return custom.printer(resource.custom)
    return PRINTERS.get(resource.group_resource, DEFAULT)
