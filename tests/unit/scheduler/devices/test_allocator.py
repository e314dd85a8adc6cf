"""Which devices of a node a claim gets."""

import asyncio
import itertools
import time

import msgspec
import pytest

from edgekube.api.cel import compile_with
from edgekube.api.cel.value_size import check_selector_size
from edgekube.api.types import resource_v1
from edgekube.scheduler.devices import selectors
from edgekube.scheduler.devices.allocator import AllocationError, Allocator
from edgekube.scheduler.devices.capacity import DeviceShare
from edgekube.scheduler.devices.pools import pool_devices


def device(name, bus="usb", **more):
    return {"name": name, "attributes": {"bus": {"string": bus}}, **more}


def wish(test="", **more):
    tests = [{"cel": {"expression": f'device.attributes["edgekube.io"].{test}'}}] if test else []
    return {"deviceClassName": "any", "selectors": tests, **more}


def allocate(wishes, constraints=(), *, devices, taken=(), **pool):
    requests = [
        {"name": f"r{n}", "firstAvailable" if isinstance(each, list) else "exactly": each}
        for n, each in enumerate(wishes)
    ]
    claim = msgspec.convert(
        {"spec": {"devices": {"requests": requests, "constraints": constraints}}}, resource_v1.ResourceClaim
    )
    spec = {
        "driver": "edgekube.io",
        "pool": {"name": "p", "generation": 1, "resourceSliceCount": 1},
        "devices": devices,
    }
    offered = list(pool_devices([msgspec.convert(spec | pool, resource_v1.ResourceSliceSpec)]))
    shares = [DeviceShare(each.id, None) for each in offered if each.id.device in taken]
    chosen = Allocator([claim], {"any": resource_v1.DeviceClass()}).allocate(
        offered, {("edgekube.io", "p"): shares}
    )
    return chosen and " ".join(f"{each.request}={each.device.id.device}" for each in chosen)


@pytest.mark.parametrize(
    ("wishes", "constraints", "taken", "expected"),
    [
        ([wish()], [], "a", "r0=b"),
        ([wish(adminAccess=True, allocationMode="All")], [], "a", "r0=a r0=b r0=c"),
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
    devices = [device(f"d{n}", f"b{n % 20}") for n in range(64)]
    with pytest.raises(AllocationError, match="too many combinations"):
        allocate([wish(count=21)], [{"distinctAttribute": "edgekube.io/bus"}], devices=devices)
    loops = f"{list(range(50))}.all(x, " * 6 + "true" + ")" * 6
    with pytest.raises(AllocationError, match="cost too much"):
        allocate([wish(f'bus != "" && {loops}')], devices=devices)


def test_the_time_of_selectors_is_counted_for_all_devices_together(monkeypatch):
    clock = itertools.count(step=selectors.CEL_SECONDS / 20)
    monkeypatch.setattr(time, "thread_time", lambda: next(clock))
    devices = [device(f"d{n}", f"b{n}") for n in range(64)]
    many_calls = " || ".join(["'a'.matches('b')"] * 15)
    for test, count in (('bus == "x"', 64), (f"bus == 'x' || {many_calls} || {many_calls}", 1)):
        with pytest.raises(AllocationError, match="cost too much"):
            allocate([wish(test)], devices=devices[:count])


async def test_selectors_are_compiled_one_in_a_turn(monkeypatch):
    wishes = [wish(f"number in {[number] * 1000}") for number in range(3)]
    requests = [{"name": f"r{number}", "exactly": each} for number, each in enumerate(wishes)]
    claim = {"metadata": {"name": "c", "namespace": "n"}, "spec": {"devices": {"requests": requests}}}
    monkeypatch.setattr("edgekube.lib.time_budget.SLICE_NANOSECONDS", 1)
    task = asyncio.create_task(
        selectors.precompile_selectors([msgspec.convert(claim, resource_v1.ResourceClaim)])
    )
    turns = 0
    while not task.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns > len(wishes)


@pytest.mark.parametrize(
    "expression",
    [
        'device.capacity["edgekube.io"].memory.compareTo(quantity("80Gi")) > 0',
        'device.attributes["pci.io"].firmware.isGreaterThan(semver("1.9.0"))',
        'cel.bind(own, device.attributes["edgekube.io"], cel.bind(n, own.cores, own.fast && n == 0))',
        '!has(device.attributes["other.io"].cores) && has(device.attributes["edgekube.io"].cores)',
    ],
)
def test_selectors_see_attributes_of_all_types_and_capacities(expression):
    compile_with(expression, ["device"])
    check_selector_size(expression)
    attributes = {"pci.io/firmware": {"version": "1.10.0"}, "cores": {"int": 0}, "fast": {"bool": True}}
    small, large = ({"memory": {"value": str((80 << 30) + more)}} for more in (0, 1))
    devices = [device("a", capacity=small), device("b", attributes=attributes, capacity=large)]
    assert allocate([wish(selectors=[{"cel": {"expression": expression}}])], devices=devices) == "r0=b"


def test_shares_of_a_device_are_rounded_up_and_add_up():
    policy = {"default": "1Gi", "validRange": {"min": "1Gi", "step": "1Gi"}}
    capacity = {"memory": {"value": "4Gi", "requestPolicy": policy}}
    devices = [device(name, allowMultipleAllocations=True, capacity=capacity) for name in "ab"]
    some = wish(capacity={"requests": {"memory": "1100Mi"}})
    assert allocate([some, wish(), some, wish()], devices=devices) == "r0=a r1=a r2=b r3=a"


def test_partitions_draw_on_the_counters_of_their_pool():
    def cores(count):
        return {"counters": {"cores": {"value": count}}}

    sizes = {"whole": "4", "left": "2", "right": "2"}
    devices = [
        device(name, consumesCounters=[{"counterSet": "chip", **cores(n)}]) for name, n in sizes.items()
    ]
    chip = [{"name": "chip", **cores("4")}]
    assert allocate([wish(count=2)], devices=devices, sharedCounters=chip) == "r0=left r0=right"
    assert allocate([wish()], devices=devices, sharedCounters=chip, taken={"left"}) == "r0=right"


def test_tainted_devices_and_incomplete_pools_are_left_alone():
    devices = [device("a", taints=[{"key": "hot", "effect": "NoSchedule"}]), device("b")]
    assert allocate([wish(), wish(tolerations=[{"operator": "Exists"}])], devices=devices) == "r0=b r1=a"
    assert (
        allocate([wish()], devices=devices, pool={"name": "p", "generation": 1, "resourceSliceCount": 2})
        is None
    )
