"""Build a ResourceClaim's `status.allocation` from the devices chosen for it.

The functions in this module do no I/O.
"""

import uuid
from collections.abc import Iterator, Mapping, Sequence

from edgekube.api.types import core_v1, resource_v1
from edgekube.lib.distinct import distinct
from edgekube.server.scheduler.devices.allocator import DeviceChoice

Configuration = resource_v1.DeviceAllocationConfiguration


def allocation_result(
    chosen: Sequence[DeviceChoice], node: str, *, classes: Mapping[str, resource_v1.DeviceClass]
) -> resource_v1.AllocationResult:
    """Build the allocation result for one ResourceClaim.

    Args:
        chosen: The devices that were chosen for the claim.
        node: The name of the node on which they were chosen.
        classes: The DeviceClasses by name, which contribute driver configuration.
    """
    devices = resource_v1.DeviceAllocationResult(
        results=tuple(map(_result, chosen)), config=tuple(_configurations(chosen, classes))
    )
    return resource_v1.AllocationResult(devices=devices, node_selector=_node_selector(chosen, node))


def _result(choice: DeviceChoice) -> resource_v1.DeviceRequestAllocationResult:
    spec = choice.device.spec
    name = choice.device.id
    consumed = choice.share.consumed
    share = uuid.uuid5(uuid.NAMESPACE_OID, choice.claim.metadata.uid + choice.request)
    return resource_v1.DeviceRequestAllocationResult(
        request=choice.request,
        driver=name.driver,
        pool=name.pool,
        device=name.device,
        admin_access=choice.admin_access or None,
        tolerations=choice.alternative.tolerations,
        share_id="" if consumed is None else str(share),
        consumed_capacity=dict(consumed or {}),
        binding_conditions=spec.binding_conditions,
        binding_failure_conditions=spec.binding_failure_conditions,
    )


def _configurations(
    chosen: Sequence[DeviceChoice], classes: Mapping[str, resource_v1.DeviceClass]
) -> Iterator[Configuration]:
    """Yield the driver configurations from the DeviceClasses and then from the ResourceClaim.

    Later configurations take priority.
    """
    class_of = {each.request: each.alternative.device_class_name for each in chosen}
    for name in dict.fromkeys(class_of.values()):
        requests = tuple(request for request, used in class_of.items() if used == name)
        for config in classes[name].spec.config:
            yield Configuration(source="FromClass", requests=requests, opaque=config.opaque)
    device_claim = chosen[0].claim.spec.devices if chosen else None
    for claim_config in device_claim.config if device_claim else ():
        if any(each.is_among(claim_config.requests) for each in chosen):
            yield Configuration(
                source="FromClaim", requests=claim_config.requests, opaque=claim_config.opaque
            )


def _node_selector(chosen: Sequence[DeviceChoice], node: str) -> core_v1.NodeSelector | None:
    """Return a selector for the nodes that can use all the chosen devices.

    Return None if every node can use them.
    """
    selectors = filter(None, (each.device.node_selector for each in chosen))
    terms = [term for selector in selectors for term in selector.node_selector_terms]
    if any(each.device.node_name or each.device.spec.binds_to_node for each in chosen):
        by_name = core_v1.NodeSelectorRequirement(key="metadata.name", operator="In", values=(node,))
        terms = [core_v1.NodeSelectorTerm(match_fields=(by_name,))]
    merged = core_v1.NodeSelectorTerm(
        match_expressions=tuple(distinct(one for term in terms for one in term.match_expressions)),
        match_fields=tuple(distinct(one for term in terms for one in term.match_fields)),
    )
    return core_v1.NodeSelector(node_selector_terms=(merged,)) if terms else None
