"""Tests for choosing which of a node's devices a ResourceClaim gets."""

import asyncio
import itertools
import time

import msgspec
import pytest

from edgekube.api.cel import compile_with
from edgekube.api.types import resource_v1
from edgekube.server.scheduler.devices import selectors
from edgekube.server.scheduler.devices.allocator import AllocationError, Allocator
from edgekube.server.scheduler.devices.capacity import DeviceShare
from edgekube.server.scheduler.devices.pools import pool_devices


def device(name, bus="usb", **more):
    return {"name": name, "attributes": {"bus": {"string": bus}}, **more}


def device_request(test="", **more):
    tests = [{"cel": {"expression": f'device.attributes["edgekube.io"].{test}'}}] if test else []
    return {"deviceClassName": "any", "selectors": tests, **more}


def allocate(request_specs, constraints=(), *, devices, taken=(), **pool):
    requests = [
        {"name": f"r{n}", "firstAvailable" if isinstance(each, list) else "exactly": each}
        for n, each in enumerate(request_specs)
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
    ("request_specs", "constraints", "taken", "expected"),
    [
        ([device_request()], [], "a", "r0=b"),
        ([device_request(adminAccess=True, allocationMode="All")], [], "a", "r0=a r0=b r0=c"),
        ([device_request(count=3)], [], "a", None),
        ([device_request(), device_request('bus == "csi"')], [], "", "r0=b r1=a"),
        ([device_request('bus == "usb"', allocationMode="All")], [], "a", "r0=b r0=c"),
        ([device_request('bus == "usb"', allocationMode="All")], [], "b", None),
        ([[device_request('bus == "csi"', name="best"), device_request(name="else")]], [], "a", "r0/else=b"),
        ([device_request(), device_request()], [{"matchAttribute": "edgekube.io/bus"}], "", "r0=b r1=c"),
        ([device_request(count=2)], [{"distinctAttribute": "edgekube.io/bus"}], "a", None),
        ([device_request('color == "red"')], [], "", None),
    ],
)
def test_device_allocator_honors_selectors_allocation_modes_device_counts_and_constraints(
    request_specs, constraints, taken, expected
):
    devices = [device("a", "csi"), device("b", "usb"), device("c", "usb")]
    assert allocate(request_specs, constraints, devices=devices, taken=set(taken)) == expected


def test_device_allocator_rejects_claims_that_are_too_expensive_to_evaluate():
    devices = [device(f"d{n}", f"b{n % 20}") for n in range(64)]
    with pytest.raises(AllocationError, match="too many combinations"):
        allocate([device_request(count=21)], [{"distinctAttribute": "edgekube.io/bus"}], devices=devices)
    loops = f"{list(range(50))}.all(x, " * 6 + "true" + ")" * 6
    with pytest.raises(AllocationError, match="exceed the evaluation cost limit"):
        allocate([device_request(f'bus != "" && {loops}')], devices=devices)


@pytest.mark.attack("user", "submits small input that expands to exhaust the server")
def test_device_selector_that_builds_a_huge_string_is_stopped():
    def request(text):
        test = "['a'].all(i,v,cel.bind(__4,{'v':S.replace('',S)},__4.v.replace('',__4.v)!=''))"
        return device_request(f"bus != '' && {test.replace('S', repr(text))}")

    assert allocate([request("abc")], devices=[device("a")]) == "r0=a"
    with pytest.raises(AllocationError, match="exceed the evaluation cost limit"):
        allocate([request("a" * 135)], devices=[device("a")])


def test_device_selector_time_limit_applies_to_all_devices_together(monkeypatch):
    clock = itertools.count(step=selectors.MAX_CEL_SECONDS / 20)
    monkeypatch.setattr(time, "thread_time", lambda: next(clock))
    devices = [device(f"d{n}", f"b{n}") for n in range(64)]
    many_calls = " || ".join(["'a'.matches('b')"] * 15)
    for test, count in (('bus == "x"', 64), (f"bus == 'x' || {many_calls} || {many_calls}", 1)):
        with pytest.raises(AllocationError, match="exceed the evaluation cost limit"):
            allocate([device_request(test)], devices=devices[:count])


async def test_precompiling_device_selectors_yields_to_event_loop(monkeypatch):
    request_specs = [device_request(f"number in {[number] * 1000}") for number in range(3)]
    requests = [{"name": f"r{number}", "exactly": each} for number, each in enumerate(request_specs)]
    claim = {"metadata": {"name": "c", "namespace": "n"}, "spec": {"devices": {"requests": requests}}}
    monkeypatch.setattr("edgekube.lib.time_budget.SLICE_NANOSECONDS", 1)
    task = asyncio.create_task(
        selectors.precompile_selectors([msgspec.convert(claim, resource_v1.ResourceClaim)])
    )
    iterations = 0
    while not task.done():
        await asyncio.sleep(0)
        iterations += 1
    assert iterations > len(request_specs)


@pytest.mark.parametrize(
    "expression",
    [
        'device.capacity["edgekube.io"].memory.compareTo(quantity("80Gi")) > 0',
        'device.attributes["pci.io"].firmware.isGreaterThan(semver("1.9.0"))',
        'cel.bind(own, device.attributes["edgekube.io"], cel.bind(n, own.cores, own.fast && n == 0))',
        '!has(device.attributes["other.io"].cores) && has(device.attributes["edgekube.io"].cores)',
    ],
)
def test_device_selectors_can_use_all_attribute_types_and_capacities(expression):
    compile_with(expression, ["device"])
    attributes = {"pci.io/firmware": {"version": "1.10.0"}, "cores": {"int": 0}, "fast": {"bool": True}}
    small, large = ({"memory": {"value": str((80 << 30) + more)}} for more in (0, 1))
    devices = [device("a", capacity=small), device("b", attributes=attributes, capacity=large)]
    assert (
        allocate([device_request(selectors=[{"cel": {"expression": expression}}])], devices=devices) == "r0=b"
    )


def test_shared_device_capacity_requests_are_rounded_up_and_summed():
    policy = {"default": "1Gi", "validRange": {"min": "1Gi", "step": "1Gi"}}
    capacity = {"memory": {"value": "4Gi", "requestPolicy": policy}}
    devices = [device(name, allowMultipleAllocations=True, capacity=capacity) for name in "ab"]
    some = device_request(capacity={"requests": {"memory": "1100Mi"}})
    assert (
        allocate([some, device_request(), some, device_request()], devices=devices) == "r0=a r1=a r2=b r3=a"
    )


def test_device_partitions_consume_shared_counters_of_their_pool():
    def cores(count):
        return {"counters": {"cores": {"value": count}}}

    sizes = {"whole": "4", "left": "2", "right": "2"}
    devices = [
        device(name, consumesCounters=[{"counterSet": "chip", **cores(n)}]) for name, n in sizes.items()
    ]
    chip = [{"name": "chip", **cores("4")}]
    assert allocate([device_request(count=2)], devices=devices, sharedCounters=chip) == "r0=left r0=right"
    assert allocate([device_request()], devices=devices, sharedCounters=chip, taken={"left"}) == "r0=right"


def test_device_allocator_skips_devices_with_untolerated_taints_or_in_incomplete_pools():
    devices = [device("a", taints=[{"key": "hot", "effect": "NoSchedule"}]), device("b")]
    assert (
        allocate([device_request(), device_request(tolerations=[{"operator": "Exists"}])], devices=devices)
        == "r0=b r1=a"
    )
    assert (
        allocate(
            [device_request()], devices=devices, pool={"name": "p", "generation": 1, "resourceSliceCount": 2}
        )
        is None
    )
