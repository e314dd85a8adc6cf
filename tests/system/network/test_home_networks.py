"""Tests a lab whose machines have a firewall, a VPN or a second address, as boards at home do.

The VPN is simulated with the routing rules and the table that a Tailscale exit node creates.
"""

import json

import pytest

from tests.support.e2e.harness import BIN, running_lab
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

CONDITION = "agent.edgekube.io/FirewallBlocksPods"
FIREWALL = """
iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
iptables -P INPUT DROP
iptables -P FORWARD DROP
"""
EXIT_NODE = """
ip link add tailscale0 type veth peer name exit-node
ip link set tailscale0 up
ip link set exit-node up
ip route add default dev tailscale0 table 52
ip route add throw 127.0.0.0/8 table 52
for lan in $(ip -4 route show proto kernel | cut -d ' ' -f 1); do ip route add throw $lan table 52; done
ip rule add priority 5270 lookup 52
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("home"), name="ek-home", nodes=2) as running:
        for name, node in (("client", "node1"), ("web", "node2")):
            spec = {"nodeName": node, "terminationGracePeriodSeconds": 0}
            script = "mkdir /w; echo hello > /w/index.html; exec httpd -f -p 8080 -h /w"
            options = (f"--image={IMAGE}", f"--overrides={json.dumps({'spec': spec})}")
            running.kubectl("run", name, *options, "--command", "--", "sh", "-c", script)
        running.kubectl("expose", "pod", "web", "--type=LoadBalancer", "--port=8080")
        running.kubectl("wait", "--for=condition=Ready", "pod", "--all", "--timeout=90s", timeout=100)
        eventually(lambda: pod_reaches_web(running), "the client reaches the Service")
        yield running


def shell(cluster, machine, script):
    result = cluster.lab.run(machine, ["sh", "-ec", script])
    assert result.returncode == 0, result.stderr
    return result.stdout


def in_pod(cluster, command):
    return cluster.kubectl("exec", "client", "--", "sh", "-c", f"timeout 2 {command} 2>&1; true")


def pod_reaches_web(cluster):
    return "hello" in in_pod(cluster, "wget -qO- http://web:8080")


def machine_reaches_web(cluster, machine, address):
    return "hello" in shell(cluster, machine, f"curl -s --noproxy '*' -m 2 http://{address}:8080 || true")


def condition(cluster, node):
    conditions = cluster.json("get", "node", node)["status"]["conditions"]
    return next((item["message"] for item in conditions if item["type"] == CONDITION), "")


def test_pods_and_load_balancers_work_behind_a_firewall_that_drops_by_default(cluster):
    lab = cluster.lab
    for node in ("node1", "node2"):
        shell(cluster, node, FIREWALL)
    try:
        eventually(lambda: pod_reaches_web(cluster), "the client reaches the Service")
        assert machine_reaches_web(cluster, lab.node_lan_client, lab.address("node1"))
        health = f"curl -s --noproxy '*' -m 2 http://{lab.address('node1')}:10256/healthz || true"
        assert shell(cluster, "node2", health)
        assert not shell(cluster, lab.node_lan_client, health)
        assert not condition(cluster, "node1")
    finally:
        for node in ("node1", "node2"):
            shell(cluster, node, "iptables -P INPUT ACCEPT; iptables -P FORWARD ACCEPT; iptables -F")


def test_nftables_firewall_causes_a_condition_until_its_command_is_pasted(cluster):
    chain = "type filter hook {0} priority 0; policy drop; ct state established accept; iifname lo accept;"
    chains = "; ".join(f"chain {hook} {{ {chain.format(hook)} }}" for hook in ("input", "forward"))
    shell(cluster, "node1", f"nft 'table inet mine {{ {chains}; }}'")
    try:
        eventually(lambda: condition(cluster, "node1"), "the node has the condition")
        message = condition(cluster, "node1")
        assert "UDP port 8473 from other nodes" in message
        assert not pod_reaches_web(cluster)
        status = cluster.lab.run("node1", [str(BIN / "edgekube"), "status", "--local", "--output=json"])
        commands = {each["reason"]: each["command"] for each in json.loads(status.stdout)["problems"]}
        shell(cluster, "node1", commands["FirewallBlocksPods"].replace("sudo ", ""))
        eventually(lambda: not condition(cluster, "node1"), "the condition is gone")
        eventually(lambda: pod_reaches_web(cluster), "the client reaches the Service")
    finally:
        shell(cluster, "node1", "nft delete table inet mine")


def test_pod_traffic_stays_out_of_a_vpn_even_after_the_routing_rules_were_deleted(cluster):
    address = cluster.json("get", "pod", "web")["status"]["podIP"]
    shell(cluster, "node2", EXIT_NODE)
    try:
        assert "tailscale0" in shell(cluster, "node2", "ip route get 203.0.113.7")
        assert pod_reaches_web(cluster)
        assert machine_reaches_web(cluster, "node2", address)
        shell(cluster, "node2", "ip rule delete priority 90; ip rule delete priority 90")
        eventually(lambda: machine_reaches_web(cluster, "node2", address), "the rules are restored")
        assert shell(cluster, "node2", "ip rule show priority 90").count("lookup main") == 2
    finally:
        shell(cluster, "node2", "ip rule delete priority 5270; ip link delete tailscale0")


def test_forwarding_is_restored_after_a_firewall_has_disabled_it(cluster):
    shell(cluster, "node1", "echo 0 > /proc/sys/net/ipv4/ip_forward; nft 'add table a; delete table a'")
    eventually(lambda: pod_reaches_web(cluster), "the client reaches the Service")


def test_load_balancer_answers_at_a_second_address_of_a_node(cluster):
    lab = cluster.lab
    shell(cluster, "node1", "ip address add 100.64.0.7/32 dev lo")
    shell(cluster, lab.node_lan_client, f"ip route add 100.64.0.7 via {lab.address('node1')}")
    assert machine_reaches_web(cluster, lab.node_lan_client, "100.64.0.7")


def test_node_names_resolve_unless_an_egress_policy_denies_dns(cluster):
    def reaches_node_by_name():
        return "hello" in in_pod(cluster, "wget -qO- http://node2:8080")

    def is_dns_answering():
        return cluster.lab.address("node2") in in_pod(cluster, "nslookup node2.")

    def apply(*egress):
        spec = {"podSelector": {}, "policyTypes": ["Egress"], "egress": egress}
        policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "out"}}
        cluster.kubectl("apply", "-f", "-", stdin=json.dumps({**policy, "spec": spec}))

    assert reaches_node_by_name()
    assert is_dns_answering()
    apply()
    try:
        eventually(lambda: not is_dns_answering(), "DNS is denied")
        assert cluster.lab.address("node2") not in in_pod(cluster, "nslookup node2. 10.96.0.10:253")
        system = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}
        apply({"to": [system], "ports": [{"port": 53, "protocol": "UDP"}]})
        eventually(is_dns_answering, "DNS is allowed")
        assert not pod_reaches_web(cluster)
    finally:
        cluster.kubectl("delete", "networkpolicy", "out")
