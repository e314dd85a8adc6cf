"""Publishes the devices that each Node reports, such as cameras, as a ResourceSlice.

It also creates the DeviceClasses that edgekube predefines.
"""

from typing import Annotated

import msgspec

from edgekube.api.edge import devices
from edgekube.api.kinds.core_v1 import NODES
from edgekube.api.kinds.resource_v1 import DEVICE_CLASSES, RESOURCE_CLAIMS, RESOURCE_SLICES
from edgekube.api.names import with_suffix
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, meta_v1, resource_v1
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import controller_reference

DEVICE_CLASSES_KEY = Key("", "")
"""The work queue key for creating the DeviceClasses. Every other key identifies a Node."""
_DeviceName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?\Z")]
_AttributeName = Annotated[str, msgspec.Meta(pattern=r"\A[A-Za-z]{1,32}\Z")]
_Attributes = Annotated[
    dict[_AttributeName, Annotated[str, msgspec.Meta(max_length=64)]], msgspec.Meta(max_length=16)
]


def listed_devices(node: core_v1.Node) -> tuple[resource_v1.Device, ...]:
    """Return the devices that a Node's annotation lists as attached to the node.

    The result is empty if the annotation is malformed.
    """
    try:
        text = node.metadata.annotations.get(devices.INVENTORY_ANNOTATION, "{}")
        inventory = decode_json(text, dict[_DeviceName, _Attributes])
    except MalformedData:
        return ()
    return tuple(
        resource_v1.Device(
            name=name,
            allow_multiple_allocations=properties.get("kind") in devices.SHARED_KINDS or None,
            attributes={
                key: resource_v1.DeviceAttribute(string=value) for key, value in properties.items() if value
            },
        )
        for name, properties in sorted(inventory.items())[: devices.MAX_DEVICES]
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
        """Create, update or delete the ResourceSlice that lists one Node's devices.

        For the special key `DEVICE_CLASSES_KEY`, create the DeviceClasses that edgekube predefines instead.
        """
        if key == DEVICE_CLASSES_KEY:
            await self._create_classes()
            return None
        name = with_suffix(key.name, f"-{devices.DRIVER}")
        self.nodes.require_readable(key)
        node = self.nodes.get(key)
        existing = self.slices.get(Key("", name))
        desired = listed_devices(node) if node else ()
        if node is None or not desired:
            if existing is not None:
                await self._writer.delete(existing)
        elif existing is None or existing.spec.devices != desired:
            generation = existing.spec.pool.generation + 1 if existing else 1
            pool = resource_v1.ResourcePool(name=key.name, generation=generation, resource_slice_count=1)
            spec = resource_v1.ResourceSliceSpec(
                driver=devices.DRIVER, node_name=key.name, pool=pool, devices=desired
            )
            meta = (
                existing.metadata
                if existing
                else meta_v1.ObjectMeta(name=name, owner_references=(controller_reference(node),))
            )
            write = self._writer.update if existing else self._writer.create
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
    """Create the controller that publishes each node's devices as a ResourceSlice.

    edgekube's predefined DeviceClasses are not created until the cluster has its first device or
    ResourceClaim.
    """
    reconciler = ResourceSliceReconciler(context)
    controller = Controller("resource-slices", reconciler)
    controller.watch(
        reconciler.nodes,
        lambda node: [key_of(node)] if devices.INVENTORY_ANNOTATION in node.metadata.annotations else [],
    )
    controller.watch(reconciler.slices, lambda each: [DEVICE_CLASSES_KEY, Key("", each.spec.node_name)])
    controller.watch(reconciler.classes, lambda _class: [DEVICE_CLASSES_KEY])
    controller.watch(context.informers.of(RESOURCE_CLAIMS), lambda _claim: [DEVICE_CLASSES_KEY])
    return controller
