"""Runs the real, unmodified kubectl against a cluster, with the kubeconfig that edgekube wrote."""

import os
import pty
import re
import socket
import subprocess
import threading
import time
from functools import partial

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.harness import BIN
from tests.support.e2e.manifests import WEB, sleeper
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]


def deploy_web(cluster, namespace_name):
    """Deploy the web app, and return a function that runs kubectl in its namespace."""
    kubectl = partial(cluster.kubectl, "-n", namespace_name)
    kubectl("apply", "-f", "-", stdin=WEB)
    kubectl("rollout", "status", "deployment/web", "--timeout=90s", timeout=100)
    return kubectl


@pytest.fixture(scope="module")
def web_namespace(cluster):
    yield from cluster.namespace("shared-web")


@pytest.fixture(scope="module")
def web(cluster, web_namespace):
    """Run one web app for all tests that do not change it."""
    return deploy_web(cluster, web_namespace)


def test_kubectl_get_nodes_wide_shows_status_address_and_runtime(cluster):
    out = cluster.kubectl("get", "nodes", "-o", "wide")
    header, row = out.splitlines()
    assert header.split()[:5] == ["NAME", "STATUS", "ROLES", "AGE", "VERSION"]
    assert "edge1" in row and "Ready" in row and "10.50.0.2" in row and "podman://" in row


def test_kubectl_get_componentstatuses_reports_healthy_components(cluster):
    header, *rows = cluster.kubectl("get", "cs").splitlines()
    assert header.split() == ["NAME", "STATUS", "MESSAGE", "ERROR"]
    assert sorted(row.split() for row in rows) == [
        ["controller-manager", "Healthy", "ok"],
        ["etcd-0", "Healthy", "ok"],
        ["scheduler", "Healthy", "ok"],
    ]


def test_node_proxy_serves_log_files_of_the_node(cluster):
    logs_path = "/api/v1/nodes/edge1/proxy/logs/"
    name = "boot.log"
    cluster.inside("sh", "-c", f"echo booted > /var/log/{name}")
    assert f">{name}</a>" in cluster.kubectl("get", "--raw", logs_path)
    assert cluster.kubectl("get", "--raw", logs_path + name) == "booted\n"


def test_kubectl_get_and_describe_show_applied_deployment(cluster, web):
    everything = web("get", "all")
    assert re.search(r"deployment.apps/web +2/2 +2 +2", everything)
    assert len(re.findall(r"pod/web-\w+-\w+ +1/1 +Running", everything)) == 2
    assert "service/web" in everything and "replicaset.apps/web-" in everything
    assert "unchanged" in web("apply", "-f", "-", stdin=WEB)
    text = web("describe", "deployment", "web")
    assert re.search(r"Replicas: +2 desired \| 2 updated \| 2 total \| 2 available", text)
    assert "ScalingReplicaSet" in text
    name = web("get", "pods", "-l", "app=web", "-o", "jsonpath={.items[0].metadata.name}")
    reasons = {"Scheduled", "Pulled", "Created", "Started"}
    eventually(
        lambda: reasons <= set(web("describe", "pod", name).split()),
        "kubectl describe shows the pod's events",
    )
    assert "Scheduled" in web("get", "events")
    assert "Started" in web("events", "--types=Normal")
    assert "Namespace:" in web("describe", "service", "web")
    assert "Capacity:" in cluster.kubectl("describe", "node", "edge1")


def test_service_balances_requests_evenly_across_two_pods(cluster, web_namespace, web):
    address = cluster.get(core.SERVICES, "web", namespace=web_namespace)["spec"]["clusterIP"]
    code = (
        "import urllib.request as u; "
        f"print([u.urlopen('http://{address}/', timeout=5).read().decode() for _ in range(20)])"
    )

    def answering():
        return re.findall(r"hello from (\S+?)\\n", cluster.inside("python3", "-c", code).stdout)

    eventually(lambda: len(set(answering())) == 2, "both pods respond")
    hosts = answering()
    assert {hosts.count(host) for host in set(hosts)} == {10}


def test_kubectl_logs_supports_timestamps_tail_and_follow(cluster, namespace_name, k, web):
    # Each probe adds a log line, so --tail might not include these lines.
    assert {"started", "oops"} <= set(web("logs", "deploy/web", "-c", "web").splitlines())
    stamped = web("logs", "deploy/web", "-c", "web", "--timestamps")
    assert re.search(r"^\d{4}-\d\d-\d\dT\S+ started$", stamped, re.MULTILINE)
    assert len(web("logs", "deploy/web", "-c", "web", "--tail=2").splitlines()) == 2
    k(
        "apply",
        "-f",
        "-",
        stdin=sleeper("talker", command="i=0; while :; do echo line $i; i=$((i+1)); sleep 0.2; done"),
    )
    k("wait", "--for=condition=Ready", "pod/talker", "--timeout=60s")
    with cluster.popen("-n", namespace_name, "logs", "-f", "talker", stdout=subprocess.PIPE) as follow:
        lines = [follow.stdout.readline().decode().strip() for _ in range(10)]
        follow.terminate()
    first = int(lines[0].split()[1])
    assert lines == [f"line {first + i}" for i in range(10)]


def test_crashing_container_backs_off_and_keeps_previous_log(cluster, namespace_name):
    cluster.kubectl(
        "-n",
        namespace_name,
        "apply",
        "-f",
        "-",
        stdin=sleeper("crash", command="date +%N; echo dying; exit 3"),
    )
    eventually(
        lambda: "CrashLoopBackOff" in cluster.kubectl("-n", namespace_name, "get", "pod", "crash"),
        "the pod is in CrashLoopBackOff",
    )
    assert "dying" in cluster.kubectl("-n", namespace_name, "logs", "crash", "--previous")
    state = cluster.get(core.PODS, "crash", namespace=namespace_name)["status"]["containerStatuses"][0]
    assert state["lastState"]["terminated"]["exitCode"] == 3
    assert state["restartCount"] >= 1


def test_kubectl_exec_passes_stdin_stdout_and_exit_code(cluster, web_namespace, web):
    assert (
        web("exec", "deploy/web", "-c", "web", "--", "sh", "-c", "echo $password; cat /etc/web/greeting")
        == "open-sesame\nhello"
    )
    assert web("exec", "-i", "deploy/web", "-c", "web", "--", "cat", stdin="to and fro") == "to and fro"
    result = cluster.run(
        [
            str(BIN / "kubectl"),
            "-n",
            web_namespace,
            "exec",
            "deploy/web",
            "-c",
            "web",
            "--",
            "sh",
            "-c",
            "exit 7",
        ]
    )
    assert result.returncode == 7


def test_kubectl_exec_runs_interactive_shell_in_terminal(cluster, web_namespace, web):
    master, slave = pty.openpty()
    os.set_inheritable(slave, True)
    process = cluster.popen(
        "-n",
        web_namespace,
        "exec",
        "-it",
        "deploy/web",
        "-c",
        "web",
        "--",
        "sh",
        stdin=slave,
        stdout=slave,
        stderr=slave,
    )
    os.close(slave)
    seen = b""

    def expect(text: bytes) -> None:
        nonlocal seen
        deadline = time.monotonic() + 20
        while text not in seen and time.monotonic() < deadline:
            seen += os.read(master, 4096)
        assert text in seen

    os.write(master, b"echo $((6*7))x; tty\n")
    expect(b"42x")
    expect(b"/dev/")
    os.write(master, b"exit 5\n")
    assert process.wait(20) == 5
    os.close(master)


def test_kubectl_cp_copies_file_to_and_from_pod_unchanged(web, tmp_path):
    name = web("get", "pods", "-l", "app=web", "-o", "jsonpath={.items[0].metadata.name}")
    blob = os.urandom(3_000_000)
    (tmp_path / "up.bin").write_bytes(blob)
    web("cp", str(tmp_path / "up.bin"), f"{name}:/tmp/up.bin", "-c", "web")
    web("cp", f"{name}:/tmp/up.bin", str(tmp_path / "down.bin"), "-c", "web")
    assert (tmp_path / "down.bin").read_bytes() == blob


def test_kubectl_port_forward_serves_concurrent_connections(cluster, web_namespace, web):
    process = cluster.popen("-n", web_namespace, "port-forward", "service/web", ":80", stdout=subprocess.PIPE)
    try:
        port = int(re.search(rb":(\d+) ->", process.stdout.readline()).group(1))
        responses = []

        def ask() -> None:
            with socket.create_connection(("127.0.0.1", port), timeout=20) as connection:
                connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
                data = b""
                while chunk := connection.recv(4096):
                    data += chunk
            responses.append(data)

        threads = [threading.Thread(target=ask) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(responses) == 4
        assert all(b"hello from" in answer for answer in responses)
    finally:
        process.terminate()
        process.communicate()


def test_kubectl_updates_rolls_back_and_deletes_a_deployment(cluster, namespace_name):
    web = deploy_web(cluster, namespace_name)
    web("set", "env", "deployment/web", "COLOR=blue", "-c", "web")
    web("rollout", "status", "deployment/web", "--timeout=90s", timeout=100)
    assert web("exec", "deploy/web", "-c", "web", "--", "sh", "-c", "echo $COLOR") == "blue\n"
    assert len(re.findall(r"^\d+ ", web("rollout", "history", "deployment/web"), re.MULTILINE)) == 2
    web("rollout", "undo", "deployment/web")
    web("rollout", "status", "deployment/web", "--timeout=90s", timeout=100)
    assert web("exec", "deploy/web", "-c", "web", "--", "sh", "-c", "echo $COLOR") == "\n"
    web("delete", "deployment", "web", timeout=90)
    web("wait", "--for=delete", "pod", "-l", "app=web", "--timeout=60s")
    eventually(lambda: web("get", "pods,rs", "-o", "name") == "", "the ReplicaSets are deleted")


def test_kubectl_edit_of_config_map_updates_mounted_volume(cluster, namespace_name, tmp_path):
    web = deploy_web(cluster, namespace_name)
    editor = tmp_path / "editor"
    editor.write_text("#!/bin/sh\nsed -i 's/greeting: hello/greeting: servus/' \"$1\"\n")
    editor.chmod(0o755)
    result = subprocess.run(
        [str(BIN / "kubectl"), "-n", namespace_name, "edit", "configmap", "web"],
        env={**cluster.env, "KUBE_EDITOR": str(editor)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert "edited" in result.stdout, result.stderr
    assert web("get", "cm", "web", "-o", "jsonpath={.data.greeting}") == "servus"
    eventually(
        lambda: web("exec", "deploy/web", "-c", "web", "--", "cat", "/etc/web/greeting") == "servus",
        "the volume has the new value",
    )


def test_kubectl_reports_invalid_names_unknown_fields_and_missing_objects(cluster, namespace_name):
    bad = sleeper("Bad_Name")
    out = cluster.kubectl("-n", namespace_name, "apply", "-f", "-", stdin=bad, check=False)
    assert 'The Pod "Bad_Name" is invalid: metadata.name: Invalid value' in out
    unknown = sleeper("typo", extra="    imagePullPolice: Never")
    out = cluster.kubectl("-n", namespace_name, "apply", "-f", "-", stdin=unknown, check=False)
    assert 'unknown field "spec.containers[0].imagePullPolice"' in out
    missing = cluster.kubectl("-n", namespace_name, "get", "pod", "missing", check=False)
    assert missing.strip() == 'Error from server (NotFound): pods "missing" not found'
