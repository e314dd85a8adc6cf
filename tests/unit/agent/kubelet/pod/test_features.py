"""Test individual pod spec features with small pods, in-memory fakes and virtual time."""

import asyncio
from dataclasses import replace

import msgspec
import pytest

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.env.env_file import InvalidEnvFile, parse
from edgekube.agent.kubelet.images.reference import invalid_reference_reason
from edgekube.agent.kubelet.pod.runtime_settings import limits_of
from edgekube.api.helpers.sysctls import check_sysctls
from edgekube.api.helpers.trust_bundles import TrustBundle
from edgekube.api.types import meta_v1, node_v1

pytestmark = pytest.mark.looptime


def spec_of(harness, name="main"):
    """Return the runtime spec of the newest container with this name."""
    found = [
        c for c in harness.machine.containers.values() if c.info.labels["edgekube.io/container-name"] == name
    ]
    return max(found, key=lambda c: c.info.created_at).spec


async def run_pod(harness, pod):
    harness.start()
    harness.put(pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")


async def run_until_waiting(harness, pod, reason):
    """Run the pod until its container is waiting with this reason, and return the message."""
    harness.start()
    harness.put(pod)

    def state():
        return (
            harness.reporter.last().container_statuses[0].state.waiting if harness.reporter.statuses else None
        )

    await harness.until(lambda: state() and state().reason == reason)
    return state().message


# Containers and their order.


async def test_container_statuses_are_sorted_by_name_and_init_statuses_by_spec_order(harness, pod_factory):
    first = [{"name": "z", "command": ["sleep", "5"]}, {"name": "s", "restartPolicy": "Always"}]
    await run_pod(
        harness, pod_factory({"initContainers": first, "containers": [{"name": "web"}, {"name": "cache"}]})
    )
    early = [
        each for each in harness.reporter.statuses["uid-web"] if each.init_container_statuses[0].state.running
    ][-1]
    # kubectl would show any other reason in place of Init:0/2.
    assert [
        (each.name, each.state.waiting.reason)
        for each in (*early.init_container_statuses[1:], *early.container_statuses)
    ] == [
        ("s", "PodInitializing"),
        ("cache", "PodInitializing"),
        ("web", "PodInitializing"),
    ]


async def test_container_status_shows_running_image_during_image_change(harness, pod_factory):
    slow = {"name": "main", "lifecycle": {"preStop": {"sleep": {"seconds": 10}}}}
    await run_pod(harness, pod_factory({"containers": [slow | {"image": "fake/sleep:1"}]}))
    harness.put(pod_factory({"containers": [slow | {"image": "fake/sleep:2"}]}, generation=2))
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1, seconds=60)
    statuses = (each.container_statuses[0] for each in harness.reporter.statuses["uid-web"])
    assert {(each.restart_count, each.image) for each in statuses if each.state.running} == {
        (0, "fake/sleep:1"),
        (1, "fake/sleep:2"),
    }


async def test_sidecars_start_in_order_and_stop_in_reverse_order(harness, pod_factory):
    sidecars = [{"name": f"side-{n}", "restartPolicy": "Always", "image": "fake/slow"} for n in (1, 2)]
    plain = {"name": "init", "image": "fake/exit:0"}
    pod = pod_factory({"initContainers": [sidecars[0], plain, sidecars[1]]})
    await run_pod(harness, pod)
    container_ids = {i.labels["edgekube.io/container-name"]: i.id for i in harness.containers()}
    assert sorted(container_ids, key=container_ids.get) == ["side-1", "init", "side-2", "main"]
    ended = []
    harness.machine.subscribe()
    queue = harness.machine.subscribe()
    harness.delete(pod)
    await harness.until(lambda: harness.reporter.gone)
    while not queue.empty():
        event = queue.get_nowait()
        if event.action == "died":
            ended.append(event.labels["edgekube.io/container-name"])
    assert ended == ["main", "side-2", "side-1"]


async def test_containers_and_sidecars_share_one_termination_grace_period(harness, pod_factory):
    sidecars = [{"name": f"side-{n}", "restartPolicy": "Always", "image": "fake/stubborn"} for n in (1, 2)]
    pod = pod_factory(
        {"initContainers": sidecars, "containers": [{"name": "main", "image": "fake/stubborn"}]}
    )
    await run_pod(harness, pod)
    started_at = harness.now()
    harness.delete(pod, grace=20)
    await harness.until(lambda: harness.reporter.gone, seconds=90)
    assert 20 <= harness.now() - started_at < 25


@pytest.mark.parametrize(
    ("policy", "rules", "image", "restarts"),
    [
        (
            "Never",
            [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}],
            "fake/exit:42",
            True,
        ),
        (
            "Never",
            [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}],
            "fake/exit:1",
            False,
        ),
        (
            "Never",
            [{"action": "Restart", "exitCodes": {"operator": "NotIn", "values": [42]}}],
            "fake/exit:1",
            True,
        ),
        ("OnFailure", [], "fake/exit:1", True),
        ("OnFailure", [], "fake/exit:0", False),
        ("Never", [], "fake/exit:1", False),
    ],
)
async def test_container_restart_policy_and_rules_override_pod_policy(
    harness, pod_factory, policy, rules, image, restarts
):
    own = {"name": "own", "image": image, "restartPolicy": policy, "restartPolicyRules": rules}
    pod_policy = "Always" if policy == "Never" and not restarts else "Never"
    await run_pod(harness, pod_factory({"restartPolicy": pod_policy, "containers": [own, {"name": "main"}]}))
    await asyncio.sleep(60)
    count = max(s.restart_count for s in harness.reporter.last().container_statuses if s.name == "own")
    assert (count > 0) is restarts
    assert harness.reporter.last().phase == "Running"


async def test_active_deadline_fails_pod_with_kubelet_message_and_event(harness, pod_factory):
    await run_pod(harness, pod_factory({"activeDeadlineSeconds": 30}))
    await harness.until(lambda: harness.reporter.last().phase == "Failed", seconds=40)
    status = harness.reporter.last()
    text = "Pod was active on the node longer than the specified deadline"
    assert (status.reason, status.message) == ("DeadlineExceeded", text)
    assert [e.message for e in harness.reporter.events if e.reason == "DeadlineExceeded"] == [text]


async def test_readiness_probe_keeps_running_while_pod_terminates(harness, pod_factory):
    script = "trap 'sleep 20; exit 0' TERM; sleep infinity"
    main = {
        "name": "main",
        "command": ["sh", "-c", script],
        "readinessProbe": {
            "exec": {"command": ["cat", "/flag/up"]},
            "periodSeconds": 1,
            "failureThreshold": 1,
        },
        "volumeMounts": [{"name": "flag", "mountPath": "/flag"}],
    }
    pod = pod_factory({"containers": [main], "volumes": [{"name": "flag", "emptyDir": {}}]})
    await run_pod(harness, pod)
    flag = harness.folder / "pods/default_web_uid-web/.volumes/flag/up"
    flag.touch()
    await harness.until(lambda: harness.reporter.last().container_statuses[0].ready)
    harness.delete(pod, grace=60)
    await asyncio.sleep(3)
    assert harness.reporter.last().container_statuses[0].ready
    flag.unlink()
    await asyncio.sleep(3)
    assert not harness.reporter.last().container_statuses[0].ready
    assert harness.reporter.last().container_statuses[0].state.running


async def test_container_is_stopped_with_custom_stop_signal(harness, pod_factory):
    main = {
        "name": "main",
        "command": ["sh", "-c", "trap 'exit 5' USR1; sleep infinity"],
        "lifecycle": {"stopSignal": "SIGUSR1"},
    }
    pod = pod_factory({"containers": [main], "restartPolicy": "Never", "os": {"name": "linux"}})
    await run_pod(harness, pod)
    assert harness.reporter.last().container_statuses[0].stop_signal == "SIGUSR1"
    harness.delete(pod)
    await harness.until(lambda: harness.reporter.gone)
    assert harness.reporter.last().container_statuses[0].state.terminated.exit_code == 5


@pytest.mark.parametrize(
    ("policy", "command", "expected"),
    [
        ("File", "echo no; exit 1", ""),
        ("FallbackToLogsOnError", "echo last words; exit 1", "last words\n"),
        ("FallbackToLogsOnError", "echo fine; exit 0", ""),
    ],
)
async def test_termination_message_uses_logs_only_on_error_with_fallback_policy(
    harness, pod_factory, policy, command, expected
):
    main = {"name": "main", "command": ["sh", "-c", command], "terminationMessagePolicy": policy}
    harness.start()
    harness.put(pod_factory({"containers": [main], "restartPolicy": "Never"}))
    await harness.until(
        lambda: harness.reporter.statuses and harness.reporter.last().phase in ("Failed", "Succeeded")
    )
    assert harness.reporter.last().container_statuses[0].state.terminated.message == expected


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("secret open /data/db permission denied", 'Its last output contains the error "Permission denied".'),
        ("secret Read-only file system", 'Its last output contains the error "Read-only file system".'),
        ("secret is wrong", ""),
    ],
)
async def test_crash_loop_names_a_system_error_but_quotes_no_output(harness, pod_factory, output, expected):
    harness.start()
    harness.put(
        pod_factory({"containers": [{"name": "main", "command": ["sh", "-c", f"echo {output}; exit 1"]}]})
    )
    await asyncio.sleep(60)
    (cause,) = (each for each in harness.reporter.last().conditions if each.type == "cause.edgekube.io/main")
    assert (cause.reason, cause.message) == ("CrashLoopBackOff", expected)


# Pods that the node rejects.


@pytest.mark.parametrize(
    ("sysctl", "extra_spec", "message"),
    [
        ("net.ipv4.tcp_syncookies", {}, ""),
        ("net/ipv4/tcp_syncookies", {}, ""),
        ("kernel.msgmax", {}, 'forbidden sysctl: "kernel.msgmax" not allowlisted'),
        (
            "net.ipv4.tcp_syncookies",
            {"hostNetwork": True},
            'forbidden sysctl: "net.ipv4.tcp_syncookies" not allowed with host net enabled',
        ),
        (
            "kernel.shm_rmid_forced",
            {"hostIPC": True},
            'forbidden sysctl: "kernel.shm_rmid_forced" not allowed with host ipc enabled',
        ),
    ],
)
def test_sysctl_check_enforces_allowlist_and_host_namespace_rules(pod_factory, sysctl, extra_spec, message):
    context = {"sysctls": [{"name": sysctl, "value": "1"}]}
    assert check_sysctls(pod_factory({"securityContext": context, **extra_spec})) == message


async def test_pod_with_unsafe_sysctl_is_rejected(harness, pod_factory):
    context = {"sysctls": [{"name": "kernel.msgmax", "value": "1"}]}
    harness.start()
    harness.put(pod_factory({"securityContext": context}))
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Failed")
    assert harness.reporter.last().reason == "SysctlForbidden"
    assert harness.containers() == []


DOUBLING = [{"name": "A", "value": "$(A)$(A)"}] * 5
"""Each entry doubles the value, so 40 entries would exhaust the node's memory."""


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"hostUsers": False}, "the runtime does not support user namespaces (spec.hostUsers is false)"),
        (
            {
                "containers": [
                    {
                        "name": "main",
                        "volumeMounts": [{"name": "v", "mountPath": "/v", "subPathExpr": "$(NOPE)"}],
                    }
                ]
            },
            'missing value for "NOPE"',
        ),
        (
            {
                "containers": [
                    {
                        "name": "main",
                        "volumeMounts": [
                            {"name": "v", "mountPath": "/v", "readOnly": True, "recursiveReadOnly": "Enabled"}
                        ],
                    }
                ]
            },
            'volume mount "v": recursive read-only mounts are not supported by the runtime',
        ),
        (
            {
                "containers": [
                    {
                        "name": "main",
                        "env": [
                            {
                                "name": "A",
                                "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "env", "key": "A"}},
                            }
                        ],
                    }
                ]
            },
            'couldn\'t find file "env" in volume "v"',
        ),
        (
            {"containers": [{"name": "main", "env": [{"name": "A", "value": "x" * 2**16}, *DOUBLING]}]},
            "'$(A)$(A)' expands to more than 128 KiB",
        ),
        (
            {
                "containers": [
                    {
                        "name": "main",
                        "env": DOUBLING[:1] + [{"name": f"V{n}", "value": "x" * 100_000} for n in range(70)],
                    }
                ]
            },
            "the container's environment has more than 6 MiB",
        ),
        (
            {
                "containers": [
                    {"name": "main", "env": [{"name": "A", "value": "x" * 100_000}], "args": ["$(A)"] * 70}
                ]
            },
            "the container's arguments expand to more than 6 MiB",
        ),
    ],
)
async def test_invalid_container_configuration_reports_create_container_config_error(
    harness, pod_factory, spec, message
):
    pod = pod_factory({"volumes": [{"name": "v", "emptyDir": {}}], **spec})
    assert await run_until_waiting(harness, pod, "CreateContainerConfigError") == message
    assert any(e.message == f"Error: {message}" for e in harness.reporter.events if e.reason == "Failed")


async def test_image_with_oversized_labels_is_rejected(harness, pod_factory):
    """The runtime repeats the labels for every container of the image, which could exhaust memory."""
    image = harness.machine.images[harness.machine.add_image("fake/labeled")]
    harness.machine.images[image.info.id] = replace(image, info=replace(image.info, label_bytes=4 << 20))
    pod = pod_factory({"containers": [{"name": "main", "image": "fake/labeled"}]})
    assert "4096 KiB of labels" in await run_until_waiting(harness, pod, "CreateContainerConfigError")


# Environment variables and volumes.


async def test_env_variables_are_read_from_file_written_by_init_container(harness, pod_factory):
    async def write(process, args, channel):
        source, _ = process.context.mounts["/work"]
        (source / "env").write_text("# made\nA='one\ntwo'\nB='three'\n")
        return 0

    harness.machine.programs["write"] = write
    init = {"name": "init", "command": ["write"], "volumeMounts": [{"name": "v", "mountPath": "/work"}]}
    env = [
        {
            "name": name,
            "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "env", "key": key, "optional": True}},
        }
        for name, key in (("X", "A"), ("Y", "B"), ("Z", "C"))
    ]
    spec = {
        "volumes": [{"name": "v", "emptyDir": {}}],
        "initContainers": [init],
        "containers": [{"name": "main", "env": env}],
    }
    await run_pod(harness, pod_factory(spec))
    found = spec_of(harness).env
    assert (found["X"], found["Y"], "Z" in found) == ("one\ntwo", "three", False)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("A=1\n\n# no\nB='a=b'\n", {"A": "1", "B": "a=b"}),
        ("A='1'\nA='2'", {"A": "2"}),
        ("A='it\n\nis'\nB=x", {"A": "it\n\nis", "B": "x"}),
        ("", {}),
    ],
)
def test_env_file_parser_handles_quotes_comments_and_duplicates(text, expected):
    assert parse(text) == expected


@pytest.mark.parametrize("text", ["nothing", "=x", "1A=x", "A='x", "A='x'y"])
def test_env_file_parser_rejects_malformed_lines(text):
    with pytest.raises(InvalidEnvFile):
        parse(text)


async def test_image_volume_is_pulled_and_mounted_read_only(harness, pod_factory):
    spec = {
        "volumes": [{"name": "v", "image": {"reference": "fake/files:1", "pullPolicy": "IfNotPresent"}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    }
    await run_pod(harness, pod_factory(spec))
    (mount,) = [m for m in spec_of(harness).mounts if m.target == "/v"]
    assert (mount.source, mount.image, mount.read_only) == (
        harness.machine.image("fake/files:1").info.id,
        True,
        True,
    )
    assert "fake/files:1" in harness.machine.pulls


async def test_unavailable_image_volume_is_named_in_the_status_and_the_events(harness, pod_factory):
    spec = {
        "volumes": [{"name": "v", "image": {"reference": "127.0.0.1:1/files", "pullPolicy": "Always"}}],
        "containers": [{"name": "main", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
    }
    message = await run_until_waiting(harness, pod_factory(spec), "ImagePullBackOff")
    back_off = 'Back-off pulling image "127.0.0.1:1/files"'
    assert message.startswith(f"{back_off}: ErrImagePull: ")
    assert "connection refused" in message
    assert {event.message for event in harness.reporter.events if event.reason == "BackOff"} == {back_off}


# Images.


@pytest.mark.parametrize(
    ("image", "reason", "event", "message"),
    [
        (
            "127.0.0.1:1/x",
            "ErrImagePull",
            "Failed",
            'Failed to pull image "127.0.0.1:1/x": 127.0.0.1:1/x: connection refused',
        ),
        (
            "Fake/Upper",
            "InvalidImageName",
            "InspectFailed",
            (
                'Failed to apply default image tag "Fake/Upper": couldn\'t parse image name "Fake/Upper": '
                "invalid reference format: repository name (Fake/Upper) must be lowercase"
            ),
        ),
        (
            "fake/x",
            "ErrImageNeverPull",
            "ErrImageNeverPull",
            'Container image "fake/x" is not present with pull policy of Never',
        ),
    ],
)
async def test_image_errors_record_kubelet_compatible_events(
    harness, pod_factory, image, reason, event, message
):
    policy = "Never" if reason == "ErrImageNeverPull" else "Always"
    pod = pod_factory({"containers": [{"name": "main", "image": image, "imagePullPolicy": policy}]})
    await run_until_waiting(harness, pod, reason)
    events = [
        (e.type, e.reason, e.message)
        for e in harness.reporter.events
        if e.path == "v1/pods" and e.reason not in ("Pulling", "Scheduled")
    ]
    assert events == [("Warning", event, message), ("Warning", "Failed", f"Error: {reason}")]


async def test_pull_backoff_and_success_record_kubelet_compatible_events(harness, pod_factory):
    main = {"name": "main", "image": "127.0.0.1:1/x"}
    assert "connection refused" in await run_until_waiting(
        harness, pod_factory({"containers": [main]}), "ErrImagePull"
    )
    await asyncio.sleep(5)
    events = {(e.type, e.reason, e.message) for e in harness.reporter.events}
    assert ("Normal", "BackOff", 'Back-off pulling image "127.0.0.1:1/x"') in events
    assert ("Warning", "Failed", "Error: ImagePullBackOff") in events
    waiting_state = harness.reporter.last().container_statuses[0].state.waiting
    assert waiting_state.message.startswith('Back-off pulling image "127.0.0.1:1/x": ErrImagePull: ')
    del harness.machine.pull_errors["127.0.0.1:1"]
    await harness.until(lambda: "Pulled" in harness.reporter.reasons(), seconds=60)
    pulled = next(e.message for e in harness.reporter.events if e.reason == "Pulled")
    assert (
        pulled == 'Successfully pulled image "127.0.0.1:1/x" in 0s (0s including waiting). '
        "Image size: 1048576 bytes."
    )


@pytest.mark.parametrize("unreachable", [True, False])
async def test_container_restarts_from_its_cached_image_after_a_failed_pull_only_if_registry_is_unreachable(
    harness, pod_factory, unreachable
):
    main = {
        "name": "main",
        "image": "example.org/x",
        "imagePullPolicy": "Always",
        "command": ["sh", "-c", "sleep 20; exit 1"],
    }
    harness.start()
    harness.put(pod_factory({"containers": [main]}))
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    harness.machine.pull_errors["example.org"] = "no"
    if unreachable:
        harness.machine.unreachable.add("example.org")
    harness.put(pod_factory({"containers": [main]}, name="new", uid="uid-new"))
    await asyncio.sleep(60)
    assert harness.reporter.last("uid-new").container_statuses[0].state.waiting.reason == "ImagePullBackOff"
    assert (harness.reporter.last("uid-web").container_statuses[0].restart_count > 0) is unreachable


@pytest.mark.parametrize(
    ("image", "valid"),
    [
        ("busybox", True),
        ("busybox:1.36", True),
        ("localhost/x", True),
        ("registry.lan:5000/a/b_c/d-e:v1.2", True),
        (f"x@sha256:{'0' * 64}", True),
        (f"r.io/x:1@sha256:{'0' * 64}", True),
        ("Host.Lan/x", True),
        ("x:", False),
        ("X", False),
        ("a//b", False),
        ("a b", False),
        ("", False),
        ("x:-1", False),
        ("-x", False),
        (f"{'a' * 256}", False),
    ],
)
def test_image_reference_validation_accepts_only_valid_names(image, valid):
    assert (invalid_reference_reason(image) == "") is valid


# Security.


@pytest.mark.parametrize(
    ("container_context", "pod_context", "expected"),
    [
        ({}, {}, {"seccomp": "unconfined", "user": "", "groups": ()}),
        (
            {"seccompProfile": {"type": "Localhost", "localhostProfile": "a/b.json"}},
            {},
            {"seccomp": "{data}/seccomp/a/b.json"},
        ),
        ({}, {"seccompProfile": {"type": "RuntimeDefault"}}, {"seccomp": ""}),
        (
            {"seccompProfile": {"type": "Unconfined"}},
            {"seccompProfile": {"type": "RuntimeDefault"}},
            {"seccomp": "unconfined"},
        ),
        ({}, {"supplementalGroups": [4, 5], "fsGroup": 6}, {"groups": (4, 5, 6)}),
        (
            {},
            {"runAsUser": 7, "supplementalGroups": [4], "supplementalGroupsPolicy": "Strict"},
            {"user": "7:0", "groups": (4,)},
        ),
        ({}, {"runAsUser": 7, "runAsGroup": 8, "supplementalGroupsPolicy": "Strict"}, {"user": "7:8"}),
        ({"procMount": "Unmasked"}, {}, {"mask_proc": False}),
        (
            {"capabilities": {"add": ["NET_ADMIN"], "drop": ["ALL"]}},
            {},
            {"cap_add": ("NET_ADMIN",), "cap_drop": ("ALL",)},
        ),
        ({"privileged": True}, {}, {"privileged": True}),
        ({"readOnlyRootFilesystem": True}, {}, {"read_only_root": True}),
        ({"allowPrivilegeEscalation": False}, {}, {"no_new_privileges": True}),
        (
            {"appArmorProfile": {"type": "Localhost", "localhostProfile": "strict"}},
            {},
            {"apparmor": "strict"},
        ),
        ({}, {"appArmorProfile": {"type": "Unconfined"}}, {"apparmor": "unconfined"}),
    ],
)
async def test_security_context_is_translated_into_runtime_settings(
    harness, pod_factory, container_context, pod_context, expected
):
    main = {"name": "main", "securityContext": container_context}
    await run_pod(harness, pod_factory({"securityContext": pod_context, "containers": [main]}))
    security = spec_of(harness).security
    for name, value in expected.items():
        text = value.format(data=harness.folder) if isinstance(value, str) else value
        assert getattr(security, name) == text, name


@pytest.mark.parametrize(("is_default", "expected"), [(False, "unconfined"), (True, "")])
async def test_seccomp_default_of_the_agent_reaches_the_container(harness, pod_factory, is_default, expected):
    harness.settings["seccomp_default"] = is_default
    await run_pod(harness, pod_factory())
    assert spec_of(harness).security.seccomp == expected


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"hostPID": True}, {"pid_of": "host"}),
        ({"hostIPC": True}, {"ipcns": "host"}),
        ({"hostNetwork": True}, {"netns": "", "hostname": ""}),
    ],
)
async def test_host_pid_ipc_and_network_use_host_namespaces(harness, pod_factory, spec, expected):
    await run_pod(harness, pod_factory(spec))
    assert {name: getattr(spec_of(harness), name) for name in expected} == expected


async def test_containers_join_the_pid_namespace_of_the_first_container_if_share_process_namespace_is_set(
    harness, pod_factory
):
    await run_pod(
        harness,
        pod_factory({"shareProcessNamespace": True, "containers": [{"name": "one"}, {"name": "two"}]}),
    )
    first = harness.containers(name="one")[0]
    assert spec_of(harness, "one").pid_of == ""
    assert spec_of(harness, "two").pid_of == first.id


def test_oom_score_adjustment_follows_memory_request_and_priority(pod_factory):
    small = {"requests": {"memory": "1Gi"}}
    spec = {
        "initContainers": [{"name": "side", "restartPolicy": "Always"}, {"name": "init"}],
        "containers": [{"name": "main", "resources": small}],
    }
    pod = pod_factory(spec)
    scores = {
        c.name: limits_of(pod, c, node_memory=4 << 30).oom_score_adj
        for c in (*pod.spec.init_containers, *pod.spec.containers)
    }
    assert scores == {"side": 750, "init": 999, "main": 750}
    critical = msgspec.structs.replace(pod, spec=msgspec.structs.replace(pod.spec, priority=2_000_001_000))
    assert limits_of(critical, pod.spec.containers[0], node_memory=4 << 30).oom_score_adj == -997


async def test_unknown_runtime_class_handler_fails_pod_sandbox_creation(harness, pod_factory):
    tree = {"metadata": {"name": "odd", "resourceVersion": "1"}, "handler": "nosuch"}
    harness.cache.runtime_classes.set(msgspec.convert(tree, node_v1.RuntimeClass))
    harness.start()
    harness.put(pod_factory({"runtimeClassName": "odd"}))
    await harness.until(lambda: "FailedCreatePodSandBox" in harness.reporter.reasons())
    await asyncio.sleep(1)
    state = harness.reporter.last().container_statuses[0].state.waiting
    cause = 'failed to get sandbox runtime: no runtime for "nosuch" is configured'
    assert (state.reason, state.message) == ("ContainerCreating", f"Failed to create pod sandbox: {cause}")
    assert len(harness.reporter.reasons("v1/pods")) < 6


async def test_pod_keeps_its_handler_when_its_runtime_class_is_replaced(harness, pod_factory):
    def set_handler(handler, version):
        tree = {"metadata": {"name": "safe", "resourceVersion": version}, "handler": handler}
        harness.cache.runtime_classes.set(msgspec.convert(tree, node_v1.RuntimeClass))

    set_handler("hardened", "1")
    await run_pod(harness, pod_factory({"runtimeClassName": "safe"}))
    set_handler("fake", "2")
    changed = {"runtimeClassName": "safe", "containers": [{"name": "main", "image": "fake/slow"}]}
    harness.put(pod_factory(changed, generation=2))
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1)
    assert {each.spec.handler for each in harness.machine.containers.values()} == {"hardened"}


async def test_pod_is_reported_ready_again_after_an_image_change(harness, pod_factory):
    await run_pod(harness, pod_factory())
    reports = harness.reporter.statuses["uid-web"]
    reports.clear()
    harness.put(pod_factory({"containers": [{"name": "main", "image": "fake/slow"}]}, generation=2))
    await harness.until(lambda: reports and reports[-1].container_statuses[0].restart_count == 1)
    await harness.until(lambda: reports[-1].container_statuses[0].ready)
    assert reports[-1].container_statuses[0].restart_count == 1


async def test_cluster_trust_bundle_volume_waits_for_bundle_and_follows_updates(harness, pod_factory):
    selected = {"signerName": "a.io/b", "labelSelector": {"matchLabels": {"live": "yes"}}, "path": "ca"}
    sources = [
        {"clusterTrustBundle": each} for each in (selected, {"name": "x", "optional": True, "path": "none"})
    ]
    pod = pod_factory({"volumes": [{"name": "v", "projected": {"sources": sources}}]})
    folder = PodFolder.of(harness.config().pods_dir, pod).volume("v")

    def publish(anchors, signer="a.io/b", live="yes"):
        meta = meta_v1.ObjectMeta(name=anchors, labels={"live": live})
        harness.cache.trust_bundles.set(
            TrustBundle(metadata=meta, signer_name=signer, anchors=tuple(anchors))
        )

    publish("8", signer="a.io/c")
    publish("9", live="no")
    harness.start()
    harness.put(pod)
    await harness.until(lambda: "FailedMount" in harness.reporter.reasons())
    publish("12")
    await harness.until(lambda: harness.reporter.last().phase == "Running")
    publish("23")
    await harness.until(lambda: (folder / "ca").read_text() == "123")
    assert not (folder / "none").read_text()


async def test_overlong_fqdn_hostname_reports_configuration_error(harness, pod_factory):
    pod = pod_factory({"hostname": "x" * 60, "subdomain": "sub", "setHostnameAsFQDN": True})
    assert "is too long (64 characters is the max" in await run_until_waiting(
        harness, pod, "CreateContainerConfigError"
    )
