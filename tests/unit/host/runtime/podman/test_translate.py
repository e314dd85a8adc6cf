"""Test the translation between runtime types and the JSON of Podman's API."""

from pathlib import Path

import pytest

from edgekube.host.runtime.base import ContainerPhase
from edgekube.host.runtime.kubernetes_defaults import NodeDefaults
from edgekube.host.runtime.podman.translate import (
    create_body,
    image,
    info_from_inspect,
    info_from_list,
    seconds,
    signal_number,
)
from edgekube.host.runtime.spec import ContainerSecurityContext, ContainerSpec, Device, Mount, ResourceLimits

LOG = Path("/var/log/x")


def body(**changes):
    return create_body(ContainerSpec(name="n", image="i", log_path=LOG, **changes), NodeDefaults())


@pytest.mark.parametrize(
    ("command", "args", "expected"),
    [
        (None, None, {}),
        (("a",), None, {"entrypoint": ["a"]}),
        (("a",), ("b",), {"entrypoint": ["a"], "command": ["b"]}),
        (None, ("b",), {"command": ["b"]}),
        ((), (), {}),
    ],
)
def test_command_and_args_map_to_podman_entrypoint_and_command(command, args, expected):
    request = body(command=command, args=args)
    assert {key: request[key] for key in ("entrypoint", "command") if key in request} == expected


def test_resource_limits_map_to_podman_create_request():
    limits = ResourceLimits(memory=64 << 20, cpu_shares=512, cpu_quota=50_000, pids=10, oom_score_adj=-997)
    request = body(limits=limits)
    assert request["resource_limits"] == {
        "memory": {"limit": 64 << 20, "swap": 64 << 20},
        "cpu": {"shares": 512, "quota": 50_000, "period": 100_000},
        "pids": {"limit": 10},
    }
    assert request["oom_score_adj"] == -997
    assert body()["resource_limits"] == {}


def test_security_context_maps_to_podman_create_request():
    security = ContainerSecurityContext(
        user="1:2",
        groups=(3, 4),
        read_only_root=True,
        no_new_privileges=True,
        cap_add=("NET_ADMIN",),
        cap_drop=("ALL",),
        seccomp="unconfined",
        sysctls={"net.ipv4.ip_forward": "1"},
        mask_proc=False,
    )
    request = body(security=security)
    assert request["user"] == "1:2"
    assert request["groups"] == ["3", "4"]
    assert request["cap_drop"] == ["ALL"]
    assert request["read_only_filesystem"] is request["no_new_privileges"] is True
    assert request["seccomp_profile_path"] == "unconfined"
    assert request["sysctl"] == {"net.ipv4.ip_forward": "1"}
    assert "/proc/*" in request["unmask"]
    assert "mask" not in request
    assert "privileged" not in request
    assert body(security=ContainerSecurityContext(privileged=True))["privileged"] is True


def test_namespaces_mounts_and_devices_map_to_podman_create_request():
    request = body(
        netns="/run/netns/p",
        pid_of="abc",
        ipcns="host",
        mounts=(Mount(source="/a", target="/b", read_only=True, propagation="rslave"),),
        devices=(Device(source="/dev/x", target="/dev/y", permissions="r"),),
        stop_signal="SIGRTMIN+3",
    )
    assert request["netns"] == {"nsmode": "path", "value": "/run/netns/p"}
    assert request["pidns"] == {"nsmode": "container", "value": "abc"}
    assert request["ipcns"] == {"nsmode": "host"}
    assert request["mounts"] == [
        {"type": "bind", "source": "/a", "destination": "/b", "options": ["rbind", "ro", "rslave"]}
    ]
    assert request["devices"] == [{"path": "/dev/x:/dev/y:r"}]
    assert request["stop_signal"] == 37
    assert body()["netns"] == {"nsmode": "host"}
    assert "pidns" not in body()


@pytest.mark.parametrize(
    ("name", "number"), [("SIGTERM", 15), ("TERM", 15), ("9", 9), ("sigint", 2), ("SIGRTMAX-1", 63)]
)
def test_signal_names_are_converted_to_numbers(name, number):
    assert signal_number(name) == number


def test_unknown_signal_name_is_rejected():
    with pytest.raises(ValueError, match="SIGNOPE"):
        signal_number("SIGNOPE")


def test_podman_timestamps_are_converted_to_unix_seconds():
    assert seconds("0001-01-01T00:00:00Z") == 0.0
    assert seconds("2026-11-23T05:01:43.421046446Z") == 1795410103.421046
    assert seconds("2026-11-23T06:01:43.5+01:00") == 1795410103.5
    assert seconds(-62135596800) == 0.0


@pytest.mark.parametrize(
    ("state", "phase"),
    [
        ("configured", ContainerPhase.CREATED),
        ("stopping", ContainerPhase.RUNNING),
        ("stopped", ContainerPhase.EXITED),
        ("paused", ContainerPhase.PAUSED),
        ("novel", ContainerPhase.UNKNOWN),
    ],
)
def test_podman_list_and_inspect_states_map_to_same_container_phase(state, phase):
    common = {"Id": "1", "Created": "2026-11-23T05:01:43Z", "Image": "i"}
    list_entry = common | {
        "Names": ["n"],
        "ImageID": "2",
        "State": state,
        "Labels": None,
        "Pid": 0,
        "StartedAt": 5,
        "ExitedAt": 6,
        "Exited": phase is ContainerPhase.EXITED,
        "ExitCode": 3,
    }
    inspect_result = common | {
        "Name": "n",
        "ImageName": "i",
        "Image": "2",
        "Config": {"Labels": None},
        "State": {
            "Status": state,
            "Pid": 0,
            "ExitCode": 3,
            "OOMKilled": False,
            "Error": "",
            "StartedAt": "1970-01-01T00:00:05.7Z",
            "FinishedAt": "1970-01-01T00:00:06.9Z",
        },
    }
    info = info_from_list(list_entry)
    assert info == info_from_inspect(inspect_result)
    assert (info.phase, info.exit_code) == (phase, 3 if phase is ContainerPhase.EXITED else 0)


def test_image_is_marked_unsafe_if_it_has_a_wildcard_env_variable_or_an_oci_runtime_annotation():
    plain = {
        "Id": "1",
        "Size": 1,
        "Config": {"Env": ["A="]},
        "Annotations": {"org.opencontainers.image.url": "x"},
    }
    assert image(plain).unsafe == ""
    assert "'*'" in image(plain | {"Config": {"Env": ["*"]}}).unsafe
    assert "label" in image(plain | {"Labels": {"edgekube.io/volume-epochs": "x"}}).unsafe
    assert "run.oci" in image(plain | {"Annotations": {"run.oci.seccomp_bpf_data": "x"}}).unsafe
    assert body(image_id="1")["image"] == "1"
