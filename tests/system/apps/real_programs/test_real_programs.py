"""Uses real programs that run as pods, and uses them again after all machines have lost power."""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from edgekube.api.helpers.conditions import is_condition_true
from tests.support.waiting import eventually
from tests.system.apps.real_programs.clients import TIMEOUT_SECONDS
from tests.system.apps.real_programs.images import RECIPES

# The first test also builds the images if they are not cached.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(3600)]

NODES = ("node1", "node2")
SERVER = "server1"
CLAIMS = ("data-postgresql-0", "home-assistant", "mosquitto", "node-red", "prometheus")


def wait(condition, what):
    return eventually(condition, what, TIMEOUT_SECONDS, interval=1)


def application_pods(cluster):
    return cluster.json("get", "pods", "--all-namespaces", "--selector=app")["items"]


def wait_for_series(prometheus, expression, *, label, expected):
    """Wait until a PromQL expression has a series for each expected value of a label."""
    wait(
        lambda: prometheus.query(expression, label=label).keys() >= set(expected),
        f"{expression} has {expected}",
    )


@pytest.fixture(scope="class", autouse=True)
def class_started_at():
    """Return the time at which the tests of a class begin, which is after the module's fixtures have run."""
    return time.time()


class Usage:
    """The checks that run both before and after the power cut."""

    celsius: str
    fahrenheit: str
    restart_count: int

    def test_traefik_serves_ingress_without_class_and_reports_its_addresses(self, cluster, browser):
        assert "Home Assistant" in browser.wait_for("http://home-assistant.home.arpa/manifest.json").text
        assert browser.send("http://unknown.home.arpa/manifest.json").status == 404
        ingress = cluster.json("get", "ingress", "home-assistant")
        addresses = {each["ip"] for each in ingress["status"]["loadBalancer"]["ingress"]}
        assert browser.address in addresses

    def test_traefik_serves_ingress_route_with_tls_and_middlewares(self, browser, prometheus):
        url = f"{prometheus.url}/-/healthy"
        assert "Prometheus Server is Healthy" in browser.wait_for(url, *prometheus.login).text
        assert browser.send(url, "--user", "owner:wrong").status == 401

    def test_traefik_serves_http_route_and_programs_gateway(self, cluster, browser, node_red):
        assert "<title>Node-RED</title>" in browser.wait_for(node_red.url).text
        cluster.kubectl("wait", "--for=condition=Programmed", "gateway/home")

    def test_traefik_follows_new_and_deleted_ingress(self, cluster, browser):
        cluster.kubectl("create", "ingress", "flows", "--rule=flows.home.arpa/*=node-red:1880")
        browser.wait_for("http://flows.home.arpa/")
        cluster.kubectl("delete", "ingress", "flows")
        browser.wait_for("http://flows.home.arpa/", status=404)

    def test_mosquitto_delivers_retained_message(self, mosquitto):
        message = str(uuid.uuid4())
        mosquitto.publish("door/bell", message)
        assert mosquitto.retained("door/bell") == message

    @pytest.mark.usefixtures("node_red")
    def test_node_red_flow_converts_mqtt_message(self, mosquitto):
        mosquitto.publish("garden/celsius", self.celsius)
        wait(
            lambda: mosquitto.retained("garden/fahrenheit") == self.fahrenheit,
            "the flow publishes its result",
        )

    def test_home_assistant_shows_mqtt_sensor(self, home_assistant, mosquitto):
        value = str(uuid.uuid4())
        mosquitto.publish("cellar/humidity", value)
        wait(
            lambda: home_assistant.call("states/sensor.cellar")["state"] == value, "the sensor has the value"
        )
        states = home_assistant.send_over_websocket("get_states")
        assert {each["entity_id"]: each["state"] for each in states}["sensor.cellar"] == value

    def test_postgresql_runs_benchmark_transactions(self, cluster, postgresql):
        assert postgresql.query("SELECT 6 * 7") == "42"
        cluster.kubectl("exec", "postgresql-0", "--", "pgbench", "--initialize")
        cluster.kubectl("exec", "postgresql-0", "--", "pgbench", "--client=4", "--transactions=50")
        assert postgresql.query("SELECT count(*) FROM pgbench_history") == "200"

    @pytest.mark.parametrize(
        ("series", "label", "expected"),
        [
            pytest.param("node_uname_info", "nodename", NODES, id="node-exporter"),
            pytest.param("node_network_receive_bytes_total", "device", ["eth0"], id="host-network"),
            pytest.param("node_filesystem_size_bytes", "fstype", ["ext4"], id="host-file-systems"),
            pytest.param("traefik_config_reloads_total", "namespace", ["default"], id="traefik"),
            pytest.param("container_memory_working_set_bytes", "container", RECIPES, id="containers"),
            pytest.param("kubelet_running_pods", "instance", NODES, id="kubelet-port"),
            pytest.param("kubelet_volume_stats_used_bytes", "persistentvolumeclaim", CLAIMS, id="volumes"),
            pytest.param("up", "job", ["apiserver"], id="api-server"),
        ],
    )
    def test_prometheus_scrapes(self, prometheus, class_started_at, *, series, label, expected):
        # Samples from before the power cut must not satisfy the check after it.
        expression = f"{series} > 0 and timestamp({series}) > {class_started_at}"
        wait_for_series(prometheus, expression, label=label, expected=expected)

    @pytest.mark.usefixtures("browser")
    def test_status_reports_no_problem(self, cluster):
        cluster.assert_no_false_alarm()

    def test_pods_are_ready_and_did_not_crash(self, cluster):
        wait(
            lambda: all(is_condition_true(pod, "Ready") for pod in application_pods(cluster)),
            "all pods are Ready",
        )
        statuses = [each for pod in application_pods(cluster) for each in pod["status"]["containerStatuses"]]
        assert {(each["name"], each["restartCount"]) for each in statuses} == {
            (name, self.restart_count) for name in RECIPES
        }


class TestFirstStart(Usage):
    celsius = "20"
    fahrenheit = "68"
    restart_count = 0


@dataclass(frozen=True, kw_only=True)
class SavedData:
    """The data that the applications had stored when the power was cut."""

    started_at: datetime
    value: str
    scraped_at: float
    last_row_id: int


def sync_files(cluster, workload, folder, *, namespace="default"):
    """Sync the files of a program that leaves this to the kernel, without syncing the rest of the disk."""
    cluster.kubectl("-n", namespace, "exec", workload, "--", "find", folder, "-exec", "sync", "{}", "+")


@pytest.fixture(scope="module")
def before_power_cut(cluster, *, browser, home_assistant, mosquitto, node_red, postgresql, prometheus):
    """Store data in each application, cut the power of all machines at once, and turn them on again."""
    started_at = datetime.now(UTC)
    value = str(uuid.uuid4())
    mosquitto.publish("cellar/humidity", value)
    home_assistant.wait_for_history("sensor.cellar", value, since=started_at)
    wait_for_series(prometheus, "node_uname_info", label="nodename", expected=NODES)
    scraped_at = time.time()
    mosquitto.publish("door/code", value)
    # The example saves retained messages every 30 minutes. SIGUSR1 saves them now (mosquitto(8)).
    save = f"kill -USR1 1; until grep -q {value} /mosquitto/data/mosquitto.db; do sleep 0.2; done"
    cluster.kubectl("exec", "deployment/mosquitto", "--", "sh", "-c", save)
    sync_files(cluster, "deployment/home-assistant", "/config")
    sync_files(cluster, "deployment/prometheus", "/prometheus", namespace="monitoring")

    with postgresql.start_writer() as writer:
        try:
            row_ids = [int(writer.stdout.readline()) for _ in range(200)]
            with ThreadPoolExecutor() as pool:
                list(pool.map(cluster.lab.cut_power, (SERVER, *NODES)))
        finally:
            writer.kill()
        row_ids += map(int, writer.stdout.read().split())
    # After a real power cut, the nodes often start their pods before the server is ready.
    cluster.lab.start(NODES)
    browser.wait_for("http://unknown.home.arpa/", status=404)
    cluster.lab.start([SERVER])
    cluster.lab.wait_ready(NODES)
    return SavedData(started_at=started_at, value=value, scraped_at=scraped_at, last_row_id=max(row_ids))


@pytest.mark.usefixtures("before_power_cut")
class TestAfterPowerCut(Usage):
    """The checks of `Usage` also show that the flow, the account and the MQTT integration were kept."""

    celsius = "35"
    fahrenheit = "95"
    restart_count = 1

    def test_postgresql_recovers_every_acknowledged_row(self, cluster, postgresql, before_power_cut):
        last = before_power_cut.last_row_id
        assert postgresql.query(f"SELECT count(*) FROM readings WHERE id <= {last}") == str(last)
        assert "automatic recovery in progress" in cluster.kubectl("logs", "postgresql-0")
        check = ("/usr/lib/postgresql/17/bin/pg_amcheck", "--install-missing", "--heapallindexed")
        cluster.kubectl("exec", "postgresql-0", "--", *check)

    def test_mosquitto_keeps_retained_message(self, mosquitto, before_power_cut):
        wait(lambda: mosquitto.retained("door/code") == before_power_cut.value, "the message is retained")

    def test_home_assistant_keeps_history(self, home_assistant, before_power_cut):
        home_assistant.wait_for_history(
            "sensor.cellar", before_power_cut.value, since=before_power_cut.started_at
        )

    def test_prometheus_keeps_samples(self, prometheus, before_power_cut):
        samples = prometheus.query("node_uname_info", label="nodename", time=before_power_cut.scraped_at)
        assert samples == dict.fromkeys(NODES, 1)
