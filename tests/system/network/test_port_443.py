"""Tests nodes that reach three servers only through HAProxy on port 443.

node1 can reach only tinyproxy, which requires a password. node2 can reach only port 443. Both proxies run on
the lab's client machine, and close connections that are idle for IDLE_SECONDS.
"""

import contextlib
import os
import shlex
import subprocess
import sys
from dataclasses import replace

import pytest

from edgekube.api.edge.board_annotations import AUTHORITY_ANNOTATION
from edgekube.lab import demo
from edgekube.lab.lab import PROGRAM, Lab
from edgekube.lab.topology import LabOptions
from tests.support.e2e.harness import LabCluster
from tests.support.e2e.manifests import IMAGE, node_web
from tests.support.ports import free_port
from tests.support.site_proxies import IDLE_SECONDS, PASSWORD, proxy_commands
from tests.support.waiting import eventually
from tests.system.fleet_updates.shops import Shops

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

DENY_EGRESS = """
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}, policyTypes: [Egress]}
"""
FLOOD = """
import select, socket, sys, wsproto, wsproto.events
sockets = []
for number in range(600):
    headers = [("X-Forwarded-For", f"2001:db8:{number}::1"), ("Edgekube-Node", "none")]
    request = wsproto.events.Request("example.com", "/broker", extra_headers=headers)
    sockets.append(socket.create_connection((sys.argv[1], 6480), 10))
    sockets[-1].send(wsproto.WSConnection(wsproto.ConnectionType.CLIENT).send(request))
    assert b" 101 " in sockets[-1].recv(4096)
# The relay may respond to the last client just before it closes the connection that this client displaces.
select.select([sockets[-257]], [], [], 5)
print(len(sockets) - len(select.select(sockets, [], [], 0)[0]))
"""
"""Opens WebSockets to the broker for many clients, and prints how many of them stay open."""
NOTES = f"""
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: notes}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 200Mi}}}}}}
---
apiVersion: v1
kind: Pod
metadata: {{name: notes}}
spec:
  nodeSelector: {{kubernetes.io/hostname: node1}}
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: notes}}}}]
  containers:
  - name: app
    image: {IMAGE}
    command: [sh, -c, "cat /bin/sh > /data/note; sleep 3600"]
    volumeMounts: [{{name: data, mountPath: /data}}]
"""


def confined_agent(lab, port, *, environment=""):
    """Return a program that blocks all but one port of the proxies' machine, and then starts the agent."""
    proxy = lab.address(lab.clients[0])
    rules = f'ip daddr {proxy} tcp dport {port} accept; oifname "eth*" drop'
    table = f"table inet shop {{ chain out {{ type filter hook postrouting priority 0; {rules}; }}; }}"
    agent = f'{shlex.join(PROGRAM)} "$@" --server wss://{proxy}/nodes'
    return ("sh", "-c", f"nft '{table}' && https_proxy= HTTPS_PROXY= {environment} exec {agent}", "sh")


@contextlib.contextmanager
def on_proxy_machine(lab, *command):
    pid_file = lab.options.directory / f"{command[0]}.pid"
    script = f"echo $$ > {pid_file}; exec {shlex.join(command)} >> {pid_file.with_suffix('.log')} 2>&1"
    with subprocess.Popen(lab.command(lab.clients[0], ["sh", "-c", script])):
        try:
            yield
        finally:
            lab.run(lab.clients[0], ["sh", "-c", f"kill -9 $(cat {pid_file})"])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("port443")
    demo.place_image(folder / "images")
    options = LabOptions(
        directory=folder,
        name=f"ek-443-{os.getpid()}",
        port=free_port(),
        images=tuple((folder / "images").iterdir()),
        nodes=2,
        servers=3,
    )
    proxy = Lab(options).address(Lab(options).clients[0])
    lab = Lab(replace(options, server_flags=("--websocket-port=6480", f"--websocket-proxies={proxy}")))
    variable = f"HTTPS_PROXY=http://shop:{PASSWORD}@{proxy}:3128 NO_PROXY=example.com"
    lab.programs["node1"] = confined_agent(lab, 3128, environment=variable)
    lab.programs["node2"] = confined_agent(lab, 443)
    with contextlib.ExitStack() as stack:
        stack.callback(lab.down)
        lab.start(lab.clients)
        for command in proxy_commands(folder, map(lab.address, lab.servers)):
            stack.enter_context(on_proxy_machine(lab, *command))
        lab.up()
        cluster = LabCluster(lab)
        cluster.create(node_web())
        cluster.kubectl("rollout", "status", "daemonset/web", "--timeout=120s", timeout=130)
        yield cluster


def edgekube(cluster, *arguments):
    result = cluster.run([*PROGRAM, *arguments], timeout=180)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def pod_on(cluster, node):
    return cluster.json("get", "pods", "-l", "app=web", f"--field-selector=spec.nodeName={node}")["items"][0]


def wait_for_exec(cluster, node):
    def works():
        pod = cluster.kubectl(
            "get",
            "pods",
            "-l",
            "app=web",
            f"--field-selector=spec.nodeName={node}",
            "-o",
            "name",
            check=False,
        )
        return (
            cluster.kubectl("exec", pod.strip(), "--", "cat", "/www/index.html", check=False).strip() == node
        )

    eventually(works, f"exec works on {node}", 150, interval=2)


def agent_log(cluster, node):
    return (cluster.lab.log_dir(node) / "agent.log").read_text()


@pytest.mark.parametrize("node", ["node1", "node2"])
def test_node_serves_streams_although_it_cannot_reach_a_server(cluster, node):
    request = ["curl", "-skm2", "--noproxy", "*", f"https://{cluster.lab.address('server1')}:6443/readyz"]
    assert cluster.lab.run(cluster.lab.clients[0], request).returncode == 0
    assert cluster.lab.run(node, request).returncode != 0
    wait_for_exec(cluster, node)
    cluster.kubectl("logs", pod_on(cluster, node)["metadata"]["name"])


def test_idle_watch_of_a_pod_outlasts_the_timeouts_of_the_proxies(cluster):
    address = cluster.json("get", "service", "kubernetes")["spec"]["clusterIP"]
    cluster.kubectl("create", "rolebinding", "view", "--clusterrole=view", "--serviceaccount=default:default")
    token = cluster.kubectl("create", "token", "default").strip()
    query = f"watch=1&timeoutSeconds={IDLE_SECONDS + 20}"
    url = f"https://{address}/api/v1/namespaces/default/configmaps?{query}"
    curl = f"curl -fsSk --noproxy '*' -H 'Authorization: Bearer {token}' '{url}'"
    result = cluster.lab.run("node1", ["sh", "-c", f"nsenter -n -t $(pgrep -ox httpd) {curl}"], timeout=120)
    assert result.returncode == 0, result.stderr
    assert "kube-root-ca.crt" in result.stdout
    cluster.wait_for_all_clear()


def test_network_policy_covers_the_forwarded_api_port(cluster):
    dns = cluster.json("get", "service", "kube-dns", "-n", "kube-system")["spec"]["clusterIP"]

    def connects():
        curl = f"curl -skm3 --noproxy '*' https://{dns}:254/readyz"
        return (
            cluster.lab.run("node1", ["sh", "-c", f"nsenter -n -t $(pgrep -ox httpd) {curl}"]).returncode == 0
        )

    assert connects()
    cluster.create(DENY_EGRESS)
    eventually(lambda: not connects(), "the policy applies")
    cluster.kubectl("delete", "networkpolicy", "deny")
    eventually(connects, "the policy is gone")


def test_flood_without_certificates_is_bounded_and_disconnects_no_node(cluster):
    lab = cluster.lab
    before = [agent_log(cluster, node).count("Disconnected") for node in lab.names]
    for server in lab.servers:
        result = lab.run(lab.clients[0], [sys.executable, "-c", FLOOD, lab.address(server)], timeout=120)
        assert 0 < int(result.stdout or 0) <= 256, result.stderr
    assert [agent_log(cluster, node).count("Disconnected") for node in lab.names] == before


def test_pushed_image_and_its_update_pass_a_staged_rollout(cluster, tmp_path):
    shops = Shops(cluster, tmp_path, 8100)
    shops.set_policy(soakSeconds=1)
    for version in ("v1", "v2"):
        shops.roll_out(shops.push(version, ballast_bytes=5 << 20))
        cluster.kubectl("rollout", "status", f"daemonset/{shops.name}", "--timeout=150s", timeout=160)
        assert cluster.lab.run("node1", ["curl", "-s", "127.0.0.1:8100"]).stdout.strip() == version


def test_volume_is_backed_up(cluster, tmp_path):
    cluster.create(NOTES)
    cluster.wait_for_pod("notes")
    edgekube(cluster, "backup", "configure", str(tmp_path), "--yes")
    edgekube(cluster, "backup", "add", "notes")
    edgekube(cluster, "backup", "verify", "notes")


def test_node_names_an_unreachable_proxy_and_recovers(cluster):
    lab = cluster.lab
    rule = "tcp dport 3128 reject with tcp reset"
    lab.run(
        lab.clients[0],
        ["nft", f"table inet fault {{ chain f {{ type filter hook input priority 0; {rule}; }}; }}"],
    )
    try:
        eventually(lambda: "cannot connect to the proxy" in agent_log(cluster, "node1"), "the report", 120)
        status = lab.run("node1", [*PROGRAM, "status"]).stdout
    finally:
        lab.run(lab.clients[0], ["nft", "delete table inet fault"])
    assert "HTTPS_PROXY" in status
    assert PASSWORD not in status + agent_log(cluster, "node1")
    wait_for_exec(cluster, "node1")


def test_nodes_follow_a_ca_rotation(cluster):
    def authorities():
        return {
            each["metadata"]["annotations"].get(AUTHORITY_ANNOTATION)
            for each in cluster.json("get", "nodes")["items"]
        }

    before = authorities()
    command = [
        *PROGRAM,
        "admin",
        "certificate",
        "rotate-ca",
        "--overlap=0",
        "--server=https://127.0.0.1:6443",
    ]
    result = cluster.lab.run("server1", [*command, f"--data-dir={cluster.paths.root.parent}"], timeout=300)
    assert result.returncode == 0, result.stderr
    cluster.lab.wait_ready(cluster.lab.names)
    eventually(lambda: not authorities() & before, "the nodes use the new CA", 120, interval=2)
    wait_for_exec(cluster, "node1")


def test_node_moves_to_another_server(cluster):
    lab = cluster.lab
    relayed = ["ss", "-Htn", "state", "established", "src 127.128.0.0/9 and dport = :8883"]
    lab.cut_power(next(name for name in reversed(lab.servers) if lab.run(name, relayed).stdout))
    for node in lab.names:
        wait_for_exec(cluster, node)


def test_broker_refuses_a_revoked_certificate(cluster):
    cluster.kubectl("delete", "node", "node1")
    eventually(lambda: "broker refuses this board" in agent_log(cluster, "node1"), "the refusal", 120)
    assert "node1" not in cluster.kubectl("get", "nodes")
    wait_for_exec(cluster, "node2")
