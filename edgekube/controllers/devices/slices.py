"""Publishes the devices that a Node lists as its ResourceSlice, and the DeviceClasses that select them."""

from typing import Annotated

import msgspec

from edgekube.api.edge import devices
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.resource_v1 import DEVICE_CLASSES, RESOURCE_CLAIMS, RESOURCE_SLICES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.controller_refs import controller_reference
from edgekube.lib.formats.decoding import MalformedData, decode_json

CLASSES = Key("", "")
"""The key of the DeviceClasses; all others are Nodes'."""
_DeviceName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\Z")]
_AttributeName = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z]{1,32}\Z")]
_Attributes = Annotated[
    dict[_AttributeName, Annotated[str, msgspec.Meta(max_length=64)]], msgspec.Meta(max_length=16)
]


def listed_devices(node: core_v1.Node) -> tuple[resource_v1.Device, ...]:
    """Return the devices of a Node's annotation; none if its board wrote nonsense there."""
    try:
        text = node.metadata.annotations.get(devices.INVENTORY_ANNOTATION, "{}")
        inventory = decode_json(text, dict[_DeviceName, _Attributes])
    except MalformedData:
        return ()
    return tuple(
        resource_v1.Device(
            name=name,
            allow_multiple_allocations=said.get("kind") in devices.SHARED_KINDS or None,
            attributes={
                key: resource_v1.DeviceAttribute(string=value) for key, value in said.items() if value
            },
        )
        for name, said in sorted(inventory.items())[: devices.MAX_DEVICES]
    )


class ResourceSliceReconciler:
    """Keeps one ResourceSlice for each Node that has devices."""

    def __init__(self, context: ControllerContext) -> None:
        self.nodes = context.informers.of(NODES)
        self.slices = context.informers.of(RESOURCE_SLICES)
        self.classes = context.informers.of(DEVICE_CLASSES)
        self._writer = ObjectWriter(context.client, self.slices)
        self._class_writer = ObjectWriter(context.client, self.classes)

    async def reconcile(self, key: Key) -> float | None:
        """Create, update or delete a Node's slice."""
        if key == CLASSES:
            await self._create_classes()
            return None
        name = f"{key.name}-{devices.DRIVER}"
        node = self.nodes.get(key)
        known = self.slices.get(Key("", name))
        wanted = listed_devices(node) if node else ()
        if node is None or not wanted:
            if known is not None:
                await self._writer.delete(known)
        elif known is None or known.spec.devices != wanted:
            generation = known.spec.pool.generation + 1 if known else 1
            pool = resource_v1.ResourcePool(name=key.name, generation=generation, resource_slice_count=1)
            spec = resource_v1.ResourceSliceSpec(
                driver=devices.DRIVER, node_name=key.name, pool=pool, devices=wanted
            )
            meta = (
                known.metadata
                if known
                else meta_v1.ObjectMeta(name=name, owner_references=(controller_reference(node),))
            )
            write = self._writer.update if known else self._writer.create
            await write(resource_v1.ResourceSlice(metadata=meta, spec=spec))
        return None

    async def _create_classes(self) -> None:
        for expression, kind in devices.CLASS_SELECTORS.items():
            meta = meta_v1.ObjectMeta(name=devices.class_name(kind))
            if self.classes.get(Key("", meta.name)) is None:
                selector = resource_v1.DeviceSelector(
                    cel=resource_v1.CELDeviceSelector(expression=expression)
                )
                spec = resource_v1.DeviceClassSpec(
                    selectors=(selector,), extended_resource_name=devices.resource_name(kind)
                )
                await self._class_writer.create(resource_v1.DeviceClass(metadata=meta, spec=spec))


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller. The classes come with the first device or claim."""
    logic = ResourceSliceReconciler(context)
    controller = Controller("resource-slices", logic)
    controller.watch(
        logic.nodes,
        lambda node: [key_of(node)] if devices.INVENTORY_ANNOTATION in node.metadata.annotations else [],
    )
    controller.watch(logic.slices, lambda each: [CLASSES, Key("", each.spec.node_name)])
    controller.watch(logic.classes, lambda _class: [CLASSES])
    controller.watch(context.informers.of(RESOURCE_CLAIMS), lambda _claim: [CLASSES])
    return controller
