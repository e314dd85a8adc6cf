"""Tests the lifecycle of a lab cluster with three servers.

The tests run in order. They cover normal operation, replacing a server, losing two servers, restoring a
snapshot, and returning to a single server.
"""

import base64
import contextlib
import json
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import psutil
import pytest

from edgekube.config.paths import SERVERS_PATH
from tests.support.e2e.harness import BIN, running_lab
from tests.support.e2e.servers import CORE, ControlPlane, Refused
from tests.support.waiting import eventually
from tests.system.high_availability.workload import CONFIG_MAPS, LEASES, revision_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
PASSWORD = base64.b64encode(b"only for servers' eyes").decode()


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("life"), name="life", servers=3, nodes=1) as cluster:
        control_plane = ControlPlane(cluster)
        control_plane.wait_healthy()
        control_plane.start_pods()
        control_plane.call(
            "", f"{CORE}/secrets", "POST", {"metadata": {"name": "kept"}, "data": {"password": PASSWORD}}
        )
        yield control_plane


def create(control_plane, server, name):
    return control_plane.call(server, CONFIG_MAPS, "POST", {"metadata": {"name": name}})


def checked_stdout(completed):
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


def assert_cluster_intact(control_plane, *names):
    """Check that the servers are healthy, the Secret is intact, and no container has restarted."""
    control_plane.wait_healthy(*names)
    control_plane.wait_logs(*names)
    for name in names or control_plane.names:
        assert control_plane.call(name, f"{CORE}/secrets/kept")["data"] == {"password": PASSWORD}
    assert control_plane.containers() == control_plane.first_containers


@pytest.mark.parametrize(("path", "times"), [(CONFIG_MAPS, 1000), (LEASES, 100)])
def test_object_created_on_one_server_is_immediately_readable_on_another(control_plane, path, times):
    with contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(contextlib.closing(control_plane.connect(name)))
            for name in control_plane.names
        ]
        for number in range(times):
            created = connections[number % 3].call(path, "POST", {"metadata": {"name": f"fresh-{number}"}})
            assert connections[(number + 1 + number % 2) % 3].call(f"{path}/fresh-{number}") == created


def test_services_created_concurrently_on_all_servers_get_unique_ips_and_node_ports(control_plane):
    def make(number):
        service = {
            "metadata": {"name": f"s{number}", "labels": {"many": "yes"}},
            "spec": {"type": "NodePort", "ports": [{"port": 80}]},
        }
        return control_plane.call(control_plane.names[number % 3], f"{CORE}/services", "POST", service)[
            "spec"
        ]

    with ThreadPoolExecutor(12) as pool:
        specs = list(pool.map(make, range(500)))
        assert (
            len({spec["clusterIP"] for spec in specs})
            == len({spec["ports"][0]["nodePort"] for spec in specs})
            == 500
        )
        list(
            pool.map(
                lambda number: control_plane.call("server2", f"{CORE}/services/s{number}", "DELETE"),
                range(500),
            )
        )
    control_plane.call(
        "server3", f"{CORE}/services", "POST", {"metadata": {"name": "again"}, "spec": specs[0]}
    )
    with pytest.raises(Refused, match="already allocated"):
        control_plane.call(
            "server2", f"{CORE}/services", "POST", {"metadata": {"name": "twice"}, "spec": specs[0]}
        )


def test_crd_created_on_one_server_is_immediately_served_by_the_others(control_plane):
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object"}},
    }
    spec = {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "lamps", "kind": "Lamp"},
        "versions": [version],
    }
    for _ in range(5):
        control_plane.call("server1", path, "POST", {"metadata": {"name": "lamps.example.com"}, "spec": spec})
        for name in reversed(control_plane.names):
            lamp = {"apiVersion": "example.com/v1", "kind": "Lamp", "metadata": {"name": name}}
            control_plane.call(name, "/apis/example.com/v1/lamps", "POST", lamp)
        control_plane.call("server2", f"{path}/lamps.example.com", "DELETE")
        eventually(lambda: not control_plane.call("server3", path)["items"], "the CRD is deleted")


def test_each_of_three_servers_serves_pod_exec_and_node_metrics_and_events(control_plane):
    for name in control_plane.names:
        assert checked_stdout(control_plane.edgekube(name, "exec", "node1", "--", "hostname")) == "node1\n"
        for path in (
            "/api/v1/nodes/node1/proxy/stats/summary",
            "/apis/metrics.k8s.io/v1beta1/nodes/node1",
            "/apis/edgekube.io/v1/boards/node1/history",
        ):
            eventually(
                lambda name=name, path=path: control_plane.attempt(name, path), f"{name} serves {path}", 90
            )
        assert control_plane.call(name, f"{CORE}/events")["items"]
    printed = checked_stdout(
        control_plane.tools.edgekube(
            "user", "kubeconfig", "--data-dir", str(control_plane.lab.paths_of("server3").root.parent)
        )
    )
    url = f"https://{control_plane.virtual_ip}:6443"
    assert url in control_plane.lab.paths_of("server3").remote_kubeconfig.read_text()
    # The host cannot reach a lab's virtual IP, so the command does not print it.
    assert "server: https://127.0.0.1:" in printed


def test_secrets_encryption_key_is_rotated_on_all_servers(control_plane):
    paths = [control_plane.lab.paths_of(name) for name in control_plane.names]
    before = paths[0].encryption_config.read_text()
    checked_stdout(control_plane.edgekube("server3", "admin", "secrets-encrypt", "rotate-keys"))
    (after,) = {each.encryption_config.read_text() for each in paths}
    assert after != before and after.count("aesgcmkey") == 1
    disk = b"".join(file.read_bytes() for file in paths[1].etcd.rglob("*.wal"))
    assert b"secrets/default/kept" in disk and PASSWORD.encode() not in disk
    assert_cluster_intact(control_plane)


def test_joining_server_is_refused_for_wrong_token_role_or_duplicate_name_or_different_settings(
    control_plane,
):
    token = checked_stdout(control_plane.edgekube("server2", "token", "add", "--role", "server")).strip()
    request = {"name": "new", "address": "10.50.0.77", "settings": {}, "isExternal": False, "token": token}
    for change, expected_message in (
        ({"token": control_plane.tools.paths.node_token.read_text()}, "--role server"),
        ({"name": "server3"}, "is running"),
        ({"settings": {"service_cidr": "10.1.0.0/16"}}, "--service-cidr"),
    ):
        with pytest.raises(Refused, match=expected_message):
            control_plane.call("server1", f"{SERVERS_PATH}/join", "POST", request | change)
    # A server that joins but never starts does not count toward the quorum.
    control_plane.call("server1", f"{SERVERS_PATH}/join", "POST", request)
    for server in ("server1", "server2", "server3"):
        with pytest.raises(Refused, match="was already used"):
            control_plane.call(server, f"{SERVERS_PATH}/join", "POST", request)
    eventually(
        lambda: (
            "new (10.50.0.77)"
            in str(control_plane.attempt("server3", "/api/v1/events?fieldSelector=reason=ServerTokenUsed"))
        ),
        "the use of the token is recorded as an event",
    )
    create(control_plane, "server2", "beside-a-learner")
    checked_stdout(control_plane.edgekube("server1", "admin", "etcd", "remove", "new"))
    control_plane.wait_healthy()


def test_server_whose_data_was_deleted_rejoins_the_cluster_with_a_new_token(control_plane):
    def endpoints():
        found = control_plane.attempt("server3", f"{CORE}/endpoints/kubernetes")
        return found and [each["ip"] for each in found["subsets"][0]["addresses"]]

    control_plane.lab.power("server2", "off")
    eventually(
        lambda: endpoints() == ["10.50.0.2", "10.50.0.4"],
        "the kubernetes Service lists only the running servers",
    )
    eventually(
        lambda: all(
            "FAIL ServerNotResponding: Server server2" in control_plane.edgekube(each, "status").stdout
            for each in ("server1", "server3")
        ),
        "the leader and the follower report the server",
        seconds=120,
    )
    assert (
        "Start server2" in control_plane.edgekube("server1", "admin", "secrets-encrypt", "rotate-keys").stderr
    )
    assert "no majority" in control_plane.edgekube("server1", "admin", "etcd", "remove", "server3").stderr
    shutil.rmtree(control_plane.lab.paths_of("server2").root)
    control_plane.lab.power("server2", "on")
    assert (
        len(
            json.loads(
                checked_stdout(
                    control_plane.edgekube("server2", "admin", "etcd", "list", "--wait", "3", "-o", "json")
                )
            )["items"]
        )
        == 3
    )
    assert_cluster_intact(control_plane)


def test_replacing_a_server_at_a_new_address_causes_no_failed_writes_and_updates_nodes(control_plane):
    lab = control_plane.lab
    lab.power("server3", "off")
    eventually(lambda: control_plane.attempt("", f"{CORE}/events?limit=1"), "the other servers respond")
    shutil.rmtree(lab.paths_of("server3").root)
    old = lab.topology["server3"]
    lab.topology["server3"] = replace(old, cables=(replace(old.cables[0], host=78),))
    lab.power("server3", "on")
    with ThreadPoolExecutor(1) as pool:
        joined = pool.submit(control_plane.wait_healthy)
        while not joined.done():
            control_plane.call("", CONFIG_MAPS, "POST", {"metadata": {"generateName": "meanwhile-"}})
            time.sleep(0.1)
        joined.result()
    assert_cluster_intact(control_plane)
    rule = f"ip daddr != {lab.address('server3')} tcp dport 8883 reject with tcp reset"
    chain = f"chain cut {{ type filter hook output priority 0; {rule}; }}"
    checked_stdout(lab.run("node1", ["nft", f"table ip fault {{ {chain}; }}"]))
    eventually(lambda: "server3" in control_plane.brokers_of("node1"), "the node uses the new broker")
    checked_stdout(lab.run("node1", ["nft", "delete table ip fault"]))


def test_cluster_reset_flag_recovers_from_losing_two_of_three_servers_and_both_can_rejoin(control_plane):
    before = create(control_plane, "server3", "before-reset")
    for name in ("server1", "server2"):
        control_plane.lab.power(name, "off")
    eventually(
        lambda: "--cluster-reset" in control_plane.edgekube("server3", "get", "nodes").stderr,
        "the server advises a reset",
    )
    with pytest.raises(Refused, match="503"):
        create(control_plane, "server3", "refused")
    assert control_plane.call("server3", f"{CORE}/pods?resourceVersion=0")["items"]
    assert control_plane.edgekube("server3", "admin", "etcd", "list").stdout.count("does not answer") == 2
    assert control_plane.ask_service()
    control_plane.lab.power("server3", "off")
    control_plane.offline("server3", "server", "--cluster-reset")
    control_plane.lab.power("server3", "on")
    control_plane.wait_healthy("server3")
    after = create(control_plane, "server3", "after-reset")
    assert revision_of(after) > revision_of(before)
    control_plane.lab.start(["server1", "server2"])
    assert_cluster_intact(control_plane)
    assert control_plane.call("server1", f"{CONFIG_MAPS}/after-reset") == after
    assert (
        control_plane.call("server2", f"{CONFIG_MAPS}/before-reset")["metadata"]["uid"]
        == before["metadata"]["uid"]
    )


def test_snapshot_restored_on_one_server_takes_effect_on_all_servers(control_plane):
    file = str(control_plane.lab.options.directory / "snapshot")
    checked_stdout(control_plane.edgekube("server2", "backup", "export", file))
    later = create(control_plane, "server2", "after-snapshot")
    spec = control_plane.call("", f"{CORE}/pods/node1")["spec"] | {"terminationGracePeriodSeconds": 1}
    spec["containers"][0]["command"] = command = ["sleep", str(10**6 + os.getpid())]
    control_plane.call("", f"{CORE}/pods", "POST", {"metadata": {"name": "after-snapshot"}, "spec": spec})

    def runs():
        return any(each.info["cmdline"] == command for each in psutil.process_iter(["cmdline"]))

    eventually(runs, "the pod created after the snapshot runs")
    watch = f"{CONFIG_MAPS}?watch=true&resourceVersion={revision_of(later)}"
    with (
        contextlib.closing(control_plane.connect("server3")) as connection,
        connection.stream(watch) as events,
    ):
        control_plane.lab.power("server1", "off")
        control_plane.offline("server1", "backup", "restore", file)
        for name in ("server2", "server3"):
            with pytest.raises((Refused, OSError)):
                create(control_plane, name, "would-be-lost")
        control_plane.lab.power("server1", "on")
        assert_cluster_intact(control_plane)
        with contextlib.suppress(ConnectionError):
            assert not events.readline(), "the restore must end the open watch"
    assert control_plane.call("server3", watch)["object"]["code"] == 410
    eventually(lambda: not runs(), "the pod created after the snapshot has stopped")
    assert revision_of(create(control_plane, "server3", "after-snapshot")) > revision_of(later)


def test_servers_that_each_restore_same_snapshot_form_one_cluster(control_plane):
    for name in control_plane.names:
        control_plane.lab.power(name, "off")
        control_plane.offline(
            name, "backup", "restore", "--force", str(control_plane.lab.options.directory / "snapshot")
        )
    control_plane.lab.power("server2", "on")
    control_plane.wait_healthy("server2")
    control_plane.lab.start(["server1", "server3"])
    assert_cluster_intact(control_plane)


def test_removed_servers_refuse_to_start_instead_of_creating_new_cluster(control_plane):
    control_plane.lab.power("server3", "off")
    eventually(
        lambda: control_plane.edgekube("server2", "admin", "etcd", "remove", "server3").returncode == 0,
        "server3 is removed from etcd",
    )
    control_plane.lab.power("server3", "on")
    eventually(
        lambda: control_plane.log("server3").count("was removed from its cluster") > 1,
        "the removed server refuses to start",
    )
    control_plane.lab.power("server3", "off")
    # The first server, which has --cluster-init in its command line, removes itself.
    checked_stdout(control_plane.edgekube("server1", "admin", "etcd", "remove", "server1"))
    eventually(
        lambda: control_plane.log("server1").count("was removed from its cluster") > 1,
        "the removed server refuses to start",
    )
    control_plane.lab.power("server1", "off")
    assert_cluster_intact(control_plane, "server2")
    assert "only server" in control_plane.edgekube("server2", "admin", "etcd", "remove", "server2").stderr


def test_migration_from_etcd_to_sqlite_and_back_keeps_data_and_containers(control_plane):
    lab = control_plane.lab
    root = control_plane.lab.paths_of("server2").root
    revisions = [
        revision_of(control_plane.call("server2", LEASES, "POST", {"metadata": {"name": "on-etcd"}}))
    ]
    lab.power("server2", "off")
    flags = (
        control_plane.offline("server2", "admin", "store", "migrate", "--to", "sqlite")
        .rpartition(": ")[2]
        .split()
    )
    argv = (
        str(BIN / "edgekube"),
        "server",
        "--data-dir",
        str(root),
        "--advertise",
        lab.address("server2"),
        *flags,
    )
    for store in ("sqlite", "etcd"):
        lab._machines.start("server2", (("server", argv),))
        lab.plug("server2")
        control_plane.wait_logs("server2")
        assert (root / "state.db").exists() == (store == "sqlite")
        assert control_plane.containers("server2") == control_plane.first_containers
        assert control_plane.call("server2", f"{CORE}/secrets/kept")["data"] == {"password": PASSWORD}
        revisions.append(revision_of(create(control_plane, "server2", f"on-{store}")))
        checked_stdout(control_plane.edgekube("server2", "backup", "add", "server"))
        eventually(
            lambda: "snapshot-" in control_plane.edgekube("server2", "backup", "list").stdout,
            "a snapshot is taken",
        )
        checked_stdout(control_plane.edgekube("server2", "backup", "remove", "server", "--yes"))
        assert "snapshot-" in control_plane.edgekube("server2", "backup", "list").stdout
        lab.power("server2", "off")
        control_plane.offline("server2", "admin", "store", "migrate", "--to", "etcd")
    assert revisions == sorted(set(revisions))
