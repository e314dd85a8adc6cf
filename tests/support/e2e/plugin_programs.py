"""A small CSI driver, DRA driver and device plugin, built on grpcio.

Usage: `plugin_programs.py csi|dra|devices NAME`. Each program prints the calls that it receives.

The CSI driver stages either a directory on the node (volume attribute `folder`) or an SMB share. As in
csi-driver-smb, a share has the attribute `source` and a Secret with `username` and `password`.
"""

import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from edgekube.agent.kubelet.plugins import csi_messages as csi
from edgekube.agent.kubelet.plugins import device_messages as device
from edgekube.agent.kubelet.plugins.dra_client import ClaimsRequest
from edgekube.lib.formats.protobuf import Message, decode, encode, write_bytes

ROOT = Path("/var/lib/kubelet")


def serve(socket, service, methods):
    def handler(name, shape, answer):
        def call(body, context):
            request = decode(body, shape)
            print(name, request, flush=True)
            return answer(request) or Message()

        streams = "Watch" in name
        make = grpc.unary_stream_rpc_method_handler if streams else grpc.unary_unary_rpc_method_handler
        return make(
            call, response_serializer=lambda reply: reply if isinstance(reply, bytes) else encode(reply)
        )

    handlers = {name: handler(name, *method) for name, method in methods.items()}
    server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler(service, handlers)])
    server.add_insecure_port(f"unix:{socket}")
    server.start()
    return server


def mount(target, *args):
    os.makedirs(target, exist_ok=True)
    if target not in Path("/proc/self/mountinfo").read_text():
        done = subprocess.run(["mount", *args, target], check=False, capture_output=True, text=True)
        assert not done.returncode, done.stderr


def unmount(target):
    subprocess.run(["umount", target], check=False)


def stage(request):
    if share := request.volume_context.get("source"):
        options = [
            *(f"{k}={v}" for k, v in request.secrets.items()),
            *request.volume_capability.mount.mount_flags,
        ]
        mount(request.staging_target_path, "-t", "cifs", "-o", ",".join(options), share)
    else:
        mount(request.staging_target_path, "--bind", request.volume_context["folder"])


def publish(request):
    mount(request.target_path, "--bind", request.staging_target_path or request.volume_context["folder"])


def run_driver(name):
    socket = ROOT / "plugins" / f"{name}.sock"
    registrar = ROOT / "plugins_registry" / f"{name}-reg.sock"
    # As in Kubernetes, a node cannot give itself labels under k8s.io. csi-driver-smb reports no topology.
    topology = None if name.endswith(".k8s.io") else csi.Topology({f"{name}/room": "cellar"})
    node = {
        "NodeGetInfo": (Message, lambda _: csi.NodeGetInfoResponse("nas-client-1", 9, topology)),
        "NodeGetCapabilities": (
            Message,
            lambda _: csi.NodeGetCapabilitiesResponse(
                tuple(csi.NodeServiceCapability(csi.RPC(each)) for each in (1, 3))
            ),
        ),
        "NodeStageVolume": (csi.NodeStageVolumeRequest, stage),
        "NodePublishVolume": (csi.NodePublishVolumeRequest, publish),
        "NodeExpandVolume": (csi.NodeExpandVolumeRequest, lambda _: None),
        "NodeUnpublishVolume": (csi.NodeUnpublishVolumeRequest, lambda request: unmount(request.target_path)),
        "NodeUnstageVolume": (
            csi.NodeUnstageVolumeRequest,
            lambda request: unmount(request.staging_target_path),
        ),
    }
    fields = enumerate(("CSIPlugin", name, str(socket), "1.0.0"), 1)
    info = b"".join(bytes((number << 3 | 2, len(text))) + text.encode() for number, text in fields)
    registration = {
        "GetInfo": (Message, lambda _: info),
        "NotifyRegistrationStatus": (Message, lambda _: None),
    }
    servers = (
        serve(socket, "csi.v1.Node", node),
        serve(registrar, "pluginregistration.Registration", registration),
    )
    remove_on_sigterm(registrar)
    servers[0].wait_for_termination()


def field(number, value):
    return write_bytes(number, value.encode() if isinstance(value, str) else value)


def serve_dra(name, *, root=ROOT, cdi=Path("/var/run/cdi"), refusal=lambda: ""):
    """Start a DRA driver, and return its gRPC servers.

    The driver gives request `a` of each claim an environment variable and a device. If `refusal` returns a
    message, the driver reports it as the error for the claim.
    """

    def prepare(request):
        (claim,) = request.claims
        edits = {
            "env": [f"CLAIM={claim.name}"],
            "deviceNodes": [{"path": "/dev/npu", "type": "c", "major": 1, "minor": 5}],
        }
        spec = {
            "cdiVersion": "0.3.0",
            "kind": f"{name}/npu",
            "devices": [{"name": f"c{claim.uid}", "containerEdits": edits}],
        }
        (cdi / f"{claim.uid}.json").write_text(json.dumps(spec))
        allocation = (
            field(1, "a/first") + field(2, "pool") + field(3, "npu") + field(4, f"{name}/npu=c{claim.uid}")
        )
        return field(1, field(1, claim.uid) + field(2, field(1, allocation) + field(2, refusal())))

    def unprepare(request):
        (claim,) = request.claims
        if not (error := refusal()):
            (cdi / f"{claim.uid}.json").unlink(missing_ok=True)
        return field(1, field(1, claim.uid) + field(2, field(1, error)))

    socket = root / "plugins" / f"{name}.sock"
    info = b"".join(field(*each) for each in enumerate(("DRAPlugin", name, str(socket), "v1.DRAPlugin"), 1))
    calls = {
        "NodePrepareResources": (ClaimsRequest, prepare),
        "NodeUnprepareResources": (ClaimsRequest, unprepare),
    }
    registration = {
        "GetInfo": (Message, lambda _: info),
        "NotifyRegistrationStatus": (Message, lambda _: None),
    }
    return (
        serve(socket, "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin", calls),
        serve(root / "plugins_registry" / f"{name}.sock", "pluginregistration.Registration", registration),
    )


def run_dra(name):
    servers = serve_dra(name)
    remove_on_sigterm(ROOT / "plugins_registry" / f"{name}.sock")
    servers[0].wait_for_termination()


def run_devices(resource):
    socket = ROOT / "device-plugins" / "sticks.sock"

    def watch(_request):
        health = {"zero": "Healthy", "full": "Healthy", "broken": "Unhealthy"}
        yield device.ListAndWatchResponse(tuple(device.Device(*each) for each in health.items()))
        time.sleep(3600)

    def allocate(request):
        (name,) = request.container_requests[0].devices_ids
        allocation = device.ContainerAllocateResponse(
            {"STICK": name}, devices=(device.DeviceSpec("/dev/stick", f"/dev/{name}", "rw"),)
        )
        return device.AllocateResponse((allocation,))

    methods = {
        "GetDevicePluginOptions": (Message, lambda _: None),
        "ListAndWatch": (Message, watch),
        "Allocate": (device.AllocateRequest, allocate),
    }
    remove_on_sigterm(socket)
    while True:
        server = serve(socket, "v1beta1.DevicePlugin", methods)
        with grpc.insecure_channel(f"unix:{socket.with_name('kubelet.sock')}") as channel:
            request = encode(device.RegisterRequest("v1beta1", socket.name, resource))
            channel.unary_unary("/v1beta1.Registration/Register")(request, wait_for_ready=True)
        while socket.exists():
            time.sleep(0.2)
        server.stop(0).wait(1)


def remove_on_sigterm(socket):
    signal.signal(signal.SIGTERM, lambda *_: (socket.unlink(missing_ok=True), os._exit(0)))


if __name__ == "__main__":
    {"csi": run_driver, "dra": run_dra, "devices": run_devices}[sys.argv[1]](sys.argv[2])
