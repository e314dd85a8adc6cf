"""Which devices of a node a claim gets."""

import msgspec
import pytest

from edgekube.api.types import resource_v1
from edgekube.scheduler.devices.allocator import AllocationError, Allocator


def device(name, bus):
    return resource_v1.Device(name=name, attributes={"bus": resource_v1.DeviceAttribute(string=bus)})


def wish(test="", **more):
    selectors = [{"cel": {"expression": f'device.attributes["edgekube.io"].{test}'}}] if test else []
    return {"deviceClassName": "any", "selectors": selectors, **more}


def allocate(wishes, constraints=(), *, devices, taken=()):
    requests = [
        {"name": f"r{n}", "firstAvailable" if isinstance(each, list) else "exactly": each}
        for n, each in enumerate(wishes)
    ]
    claim = msgspec.convert(
        {"spec": {"devices": {"requests": requests, "constraints": constraints}}}, resource_v1.ResourceClaim
    )
    chosen = Allocator([claim], {"any": resource_v1.DeviceClass()}).allocate(devices, taken)
    return chosen and " ".join(f"{each.request}={each.device.name}" for each in chosen)


@pytest.mark.parametrize(
    ("wishes", "constraints", "taken", "expected"),
    [
        ([wish()], [], "a", "r0=b"),
        ([wish(count=3)], [], "a", None),
        ([wish(), wish('bus == "csi"')], [], "", "r0=b r1=a"),
        ([wish('bus == "usb"', allocationMode="All")], [], "a", "r0=b r0=c"),
        ([wish('bus == "usb"', allocationMode="All")], [], "b", None),
        ([[wish('bus == "csi"', name="best"), wish(name="else")]], [], "a", "r0/else=b"),
        ([wish(), wish()], [{"matchAttribute": "edgekube.io/bus"}], "", "r0=b r1=c"),
        ([wish(count=2)], [{"distinctAttribute": "edgekube.io/bus"}], "a", None),
        ([wish('colour == "red"')], [], "", None),
    ],
)
def test_allocations(wishes, constraints, taken, expected):
    devices = [device("a", "csi"), device("b", "usb"), device("c", "usb")]
    assert allocate(wishes, constraints, devices=devices, taken=set(taken)) == expected


def test_a_claim_cannot_hold_the_scheduler_up():
    devices = [device(f"d{n}", f"b{n}") for n in range(64)]
    with pytest.raises(AllocationError, match="too many combinations"):
        allocate([wish(count=30)], [{"matchAttribute": "edgekube.io/bus"}], devices=devices)
    loops = f"{list(range(50))}.all(x, " * 6 + "true" + ")" * 6
    with pytest.raises(AllocationError, match="cost too much"):
        allocate([wish(f'bus != "" && {loops}')], devices=devices)
