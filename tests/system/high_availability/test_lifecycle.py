"""The life of a cluster of three masters, in this order: at work, a card replaced, two lost, restored, single again."""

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
from tests.support.e2e.servers import CORE, Masters, Refused
from tests.support.waiting import eventually
from tests.system.high_availability.workload import LEASES, MAPS, revision_of

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
PASSWORD = base64.b64encode(b"only for servers' eyes").decode()


@pytest.fixture(scope="module")
def masters(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("life"), name="life", masters=3, nodes=1) as tools:
        made = Masters(tools)
        made.wait_healthy()
        made.start_pods()
        made.call(
            "", f"{CORE}/secrets", "POST", {"metadata": {"name": "kept"}, "data": {"password": PASSWORD}}
        )
        yield made


def create(masters, master, name):
    return masters.call(master, MAPS, "POST", {"metadata": {"name": name}})


def succeeds(done):
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_all_is_kept(masters, *names):
    masters.wait_healthy(*names)
    masters.wait_logs(*names)
    for name in names or masters.names:
        assert masters.call(name, f"{CORE}/secrets/kept")["data"] == {"password": PASSWORD}
    assert masters.containers() == masters.first_containers


@pytest.mark.parametrize(("path", "times"), [(MAPS, 1000), (LEASES, 100)])
def test_a_create_is_in_the_next_get_through_another_server(masters, path, times):
    with contextlib.ExitStack() as stack:
        connections = [
            stack.enter_context(contextlib.closing(masters.connect(name))) for name in masters.names
        ]
        for number in range(times):
            made = connections[number % 3].call(path, "POST", {"metadata": {"name": f"fresh-{number}"}})
            assert connections[(number + 1 + number % 2) % 3].call(f"{path}/fresh-{number}") == made


def test_services_made_through_all_servers_at_once_share_nothing(masters):
    def make(number):
        service = {
            "metadata": {"name": f"s{number}", "labels": {"many": "yes"}},
            "spec": {"type": "NodePort", "ports": [{"port": 80}]},
        }
        return masters.call(masters.names[number % 3], f"{CORE}/services", "POST", service)["spec"]

    with ThreadPoolExecutor(12) as pool:
        specs = list(pool.map(make, range(500)))
        assert (
            len({spec["clusterIP"] for spec in specs})
            == len({spec["ports"][0]["nodePort"] for spec in specs})
            == 500
        )
        list(
            pool.map(
                lambda number: masters.call("master2", f"{CORE}/services/s{number}", "DELETE"), range(500)
            )
        )
    masters.call("master3", f"{CORE}/services", "POST", {"metadata": {"name": "again"}, "spec": specs[0]})
    with pytest.raises(Refused, match="already allocated"):
        masters.call("master2", f"{CORE}/services", "POST", {"metadata": {"name": "twice"}, "spec": specs[0]})


def test_a_definition_established_on_one_server_is_served_by_the_others(masters):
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
        masters.call("master", path, "POST", {"metadata": {"name": "lamps.example.com"}, "spec": spec})
        for name in reversed(masters.names):
            lamp = {"apiVersion": "example.com/v1", "kind": "Lamp", "metadata": {"name": name}}
            masters.call(name, "/apis/example.com/v1/lamps", "POST", lamp)
        masters.call("master2", f"{path}/lamps.example.com", "DELETE")
        eventually(lambda: not masters.call("master3", path)["items"], "it is gone")


def test_every_server_answers_for_nodes(masters):
    for name in masters.names:
        assert succeeds(masters.edgekube(name, "exec", "node1", "--", "hostname")) == "node1\n"
        for path in (
            "/api/v1/nodes/node1/proxy/stats/summary",
            "/apis/metrics.k8s.io/v1beta1/nodes/node1",
            "/apis/edgekube.io/v1/boards/node1/history",
        ):
            eventually(lambda name=name, path=path: masters.attempt(name, path), f"{name} answers {path}", 90)
        assert masters.call(name, f"{CORE}/events")["items"]
    printed = succeeds(
        masters.tools.edgekube("kubeconfig", "--data-dir", str(masters.lab.paths_of("master3").root.parent))
    )
    assert f"https://{masters.virtual_ip}:6443" in printed


def test_the_key_of_secrets_is_replaced_on_all_servers(masters):
    paths = [masters.lab.paths_of(name) for name in masters.names]
    before = paths[0].encryption_config.read_text()
    succeeds(masters.edgekube("master3", "secrets-encrypt", "rotate-keys"))
    (after,) = {each.encryption_config.read_text() for each in paths}
    assert after != before and after.count("aesgcmkey") == 1
    disk = b"".join(file.read_bytes() for file in paths[1].etcd.rglob("*.wal"))
    assert b"secrets/default/kept" in disk and PASSWORD.encode() not in disk
    assert_all_is_kept(masters)


def test_who_may_not_join(masters):
    token = succeeds(masters.edgekube("master2", "token", "create", "--role", "server")).strip()
    request = {"name": "new", "address": "10.50.0.77", "settings": {}, "isExternal": False, "token": token}
    for change, words in (
        ({"token": masters.tools.paths.node_token.read_text()}, "--role server"),
        ({"name": "master3"}, "is running"),
        ({"settings": {"service_cidr": "10.1.0.0/16"}}, "--service-cidr"),
    ):
        with pytest.raises(Refused, match=words):
            masters.call("master", f"{SERVERS_PATH}/join", "POST", request | change)
    # One that never starts costs no quorum.
    masters.call("master", f"{SERVERS_PATH}/join", "POST", request)
    create(masters, "master2", "beside-a-learner")
    succeeds(masters.edgekube("master", "etcd", "leave", "new"))
    masters.wait_healthy()


def test_a_dead_server_is_replaced_by_the_same_line(masters):
    def endpoints():
        found = masters.attempt("master3", f"{CORE}/endpoints/kubernetes")
        return found and [each["ip"] for each in found["subsets"][0]["addresses"]]

    masters.lab.power("master2", "off")
    eventually(lambda: endpoints() == ["10.50.0.2", "10.50.0.4"], "the Service leads to the living")
    assert "server master2: its etcd" in masters.edgekube("master", "doctor", "--fleet").stdout
    assert "start master2" in masters.edgekube("master", "secrets-encrypt", "rotate-keys").stderr
    assert "no majority" in masters.edgekube("master", "etcd", "leave", "master3").stderr
    shutil.rmtree(masters.lab.paths_of("master2").root)
    masters.lab.power("master2", "on")
    assert (
        len(
            json.loads(
                succeeds(masters.edgekube("master2", "etcd", "member-list", "--wait", "3", "-o", "json"))
            )["members"]
        )
        == 3
    )
    assert_all_is_kept(masters)


def test_a_replacement_at_another_address_disturbs_no_writer_and_boards_learn_of_it(masters):
    lab = masters.lab
    lab.power("master3", "off")
    eventually(lambda: masters.attempt("", f"{CORE}/events?limit=1"), "the others work")
    shutil.rmtree(lab.paths_of("master3").root)
    old = lab.places["master3"]
    lab.places["master3"] = replace(old, cables=(replace(old.cables[0], host=78),))
    lab.power("master3", "on")
    with ThreadPoolExecutor(1) as pool:
        joined = pool.submit(masters.wait_healthy)
        while not joined.done():
            masters.call("", MAPS, "POST", {"metadata": {"generateName": "meanwhile-"}})
            time.sleep(0.1)
        joined.result()
    assert_all_is_kept(masters)
    rule = f"ip daddr != {lab.address('master3')} tcp dport 8883 reject with tcp reset"
    chain = f"chain cut {{ type filter hook output priority 0; {rule}; }}"
    succeeds(lab.run("node1", ["nft", f"table ip fault {{ {chain}; }}"]))
    eventually(lambda: "master3" in masters.brokers_of("node1"), "the board uses the new broker")
    succeeds(lab.run("node1", ["nft", "delete table ip fault"]))


def test_two_are_lost_and_return_after_a_reset(masters):
    before = create(masters, "master3", "before-reset")
    for name in ("master", "master2"):
        masters.lab.power(name, "off")
    assert "--cluster-reset" in masters.edgekube("master3", "get", "nodes").stderr
    with pytest.raises(Refused, match="503"):
        create(masters, "master3", "refused")
    assert masters.call("master3", f"{CORE}/pods?resourceVersion=0")["items"]
    assert masters.edgekube("master3", "etcd", "member-list").stdout.count("does not answer") == 2
    assert masters.ask_service()
    masters.lab.power("master3", "off")
    masters.offline("master3", "server", "--cluster-reset")
    masters.lab.power("master3", "on")
    masters.wait_healthy("master3")
    after = create(masters, "master3", "after-reset")
    assert revision_of(after) > revision_of(before)
    masters.lab.start(["master", "master2"])
    assert_all_is_kept(masters)
    assert masters.call("master", f"{MAPS}/after-reset") == after
    assert masters.call("master2", f"{MAPS}/before-reset")["metadata"]["uid"] == before["metadata"]["uid"]


def test_a_snapshot_restored_on_one_server_reaches_all(masters):
    file = str(masters.lab.options.directory / "snapshot")
    succeeds(masters.edgekube("master2", "snapshot", "save", file))
    later = create(masters, "master2", "after-snapshot")
    spec = masters.call("", f"{CORE}/pods/node1")["spec"] | {"terminationGracePeriodSeconds": 1}
    spec["containers"][0]["command"] = command = ["sleep", str(10**6 + os.getpid())]
    masters.call("", f"{CORE}/pods", "POST", {"metadata": {"name": "after-snapshot"}, "spec": spec})

    def runs():
        return any(each.info["cmdline"] == command for each in psutil.process_iter(["cmdline"]))

    eventually(runs, "a later pod runs")
    watch = f"{MAPS}?watch=true&resourceVersion={revision_of(later)}"
    with contextlib.closing(masters.connect("master3")) as connection, connection.stream(watch) as events:
        masters.lab.power("master", "off")
        masters.offline("master", "snapshot", "restore", file)
        masters.lab.power("master", "on")
        assert_all_is_kept(masters)
        with contextlib.suppress(ConnectionError):
            assert not events.readline(), "the open watch has ended"
    assert masters.call("master3", watch)["object"]["code"] == 410
    eventually(lambda: not runs(), "the later pod is gone")
    assert revision_of(create(masters, "master3", "after-snapshot")) > revision_of(later)


def test_a_snapshot_restored_on_every_server_makes_one_cluster(masters):
    for name in masters.names:
        masters.lab.power(name, "off")
        masters.offline(name, "snapshot", "restore", str(masters.lab.options.directory / "snapshot"))
    masters.lab.power("master2", "on")
    masters.wait_healthy("master2")
    masters.lab.start(["master", "master3"])
    assert_all_is_kept(masters)


def test_servers_leave_and_found_no_cluster_of_their_own(masters):
    masters.lab.power("master3", "off")
    eventually(
        lambda: masters.edgekube("master2", "etcd", "leave", "master3").returncode == 0, "etcd lets it go"
    )
    masters.lab.power("master3", "on")
    eventually(
        lambda: masters.log("master3").count("was removed from its cluster") > 1, "it refuses to start"
    )
    masters.lab.power("master3", "off")
    # The founder, with --cluster-init in its command line, and through itself.
    succeeds(masters.edgekube("master", "etcd", "leave", "master"))
    eventually(lambda: masters.log("master").count("was removed from its cluster") > 1, "it refuses to start")
    masters.lab.power("master", "off")
    assert_all_is_kept(masters, "master2")
    assert "only server" in masters.edgekube("master2", "etcd", "leave", "master2").stderr
    assert [name for name in masters.names if "Traceback" in masters.log(name)] == []


def test_to_the_embedded_store_and_back(masters):
    lab = masters.lab
    root = masters.lab.paths_of("master2").root
    revisions = [revision_of(masters.call("master2", LEASES, "POST", {"metadata": {"name": "on-etcd"}}))]
    lab.power("master2", "off")
    flags = masters.offline("master2", "store", "migrate", "--to", "sqlite").rpartition(": ")[2].split()
    line = (
        str(BIN / "edgekube"),
        "server",
        "--data-dir",
        str(root),
        "--advertise",
        lab.address("master2"),
        *flags,
    )
    for store in ("sqlite", "etcd"):
        lab._machines.start("master2", (("server", (*line, "--snapshot-schedule-cron", "@every 5s")),))
        lab.plug("master2")
        masters.wait_logs("master2")
        assert (root / "state.db").exists() == (store == "sqlite")
        assert masters.containers("master2") == masters.first_containers
        assert masters.call("master2", f"{CORE}/secrets/kept")["data"] == {"password": PASSWORD}
        revisions.append(revision_of(create(masters, "master2", f"on-{store}")))
        eventually(
            lambda: "snapshot-" in masters.edgekube("master2", "snapshot", "ls").stdout, "one is taken"
        )
        assert "deleted" in succeeds(
            masters.edgekube("master2", "snapshot", "prune", "--snapshot-retention", "0")
        )
        lab.power("master2", "off")
        masters.offline("master2", "store", "migrate", "--to", "etcd")
    assert revisions == sorted(set(revisions))
