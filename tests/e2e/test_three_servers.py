"""Three servers on etcd keep working after the leader fails.

tests/system/high_availability covers more kinds of faults and takes much longer.
"""

import psutil
import pytest

from edgekube.config.paths import SERVERS_PATH
from tests.support.e2e.harness import running_lab
from tests.support.e2e.servers import CORE, ControlPlane
from tests.support.helper_processes import assert_cannot_read, unprivileged_user
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(400)]
NAMESPACES = "/api/v1/namespaces"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_lab(tmp_path_factory.mktemp("three"), name="three", servers=3, nodes=1) as cluster:
        servers = ControlPlane(cluster)
        servers.wait_healthy()
        yield servers


@pytest.mark.attack("LAN host", "takes over a helper program, and then tries to read the CA keys")
def test_broker_and_etcd_of_each_server_run_as_different_users_without_access_to_the_ca_keys(servers):
    for name in servers.names:
        processes = psutil.Process(servers.lab.machine(name).handle.pid).children(recursive=True)
        helpers = [each.pid for each in processes if each.name() in {"mosquitto", "etcd"}]
        assert len(set(map(unprivileged_user, helpers))) == 2
        for pid in helpers:
            assert_cannot_read(pid, servers.lab.paths_of(name).tls / "client-ca.key")


def test_writes_and_controllers_keep_working_after_the_leader_server_fails(servers):
    leader = servers.leader()
    first, second = (name for name in servers.names if name != leader)
    config_map = {"metadata": {"name": "before"}, "data": {"key": "value"}}
    acknowledged = servers.call(leader, f"{CORE}/configmaps", "POST", config_map)

    servers.lab.cut_power(leader)

    for name in (first, second):
        stored = wait_for_response(servers, name, f"{CORE}/configmaps/before")
        assert stored["metadata"]["uid"] == acknowledged["metadata"]["uid"]
        assert stored["data"] == {"key": "value"}

    for writer, reader in ((first, second), (second, first)):
        # A generated name makes it safe to repeat a request that timed out.
        namespace = {"metadata": {"generateName": "after-"}}
        created = wait_for_response(servers, writer, NAMESPACES, "POST", namespace)
        # Only a running controller creates the default ServiceAccount of a new namespace.
        path = f"{NAMESPACES}/{created['metadata']['name']}/serviceaccounts/default"
        wait_for_response(servers, reader, path)

    members = wait_for_response(servers, first, SERVERS_PATH)["members"]
    assert {member["name"] for member in members if member["healthy"]} == {first, second}
    assert servers.leader() in {first, second}


def wait_for_response(servers, name, path, *request):
    """Repeat a request to the named server until it succeeds, and return the response."""
    return eventually(
        lambda: servers.attempt(name, path, *request), f"a request for {path} succeeds on {name}"
    )
