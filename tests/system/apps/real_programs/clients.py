"""Clients that use the applications. All except PostgreSQL's run on a machine outside the cluster."""

import asyncio
import json
import shlex
import subprocess
import sys
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode

import aiohttp

from edgekube.host.network.netns import run_inside
from tests.support.e2e.harness import LabCluster
from tests.support.paths import REPO_ROOT
from tests.support.waiting import eventually

CLIENT_MACHINE = "client1"
PASSWORD = "correct-horse"
TIMEOUT_SECONDS = 240
"""The time that an application gets to start and respond. Home Assistant is the slowest."""


def start_name_server(cluster):
    """Give the pods an upstream DNS server until the lab stops. Some programs look up external names."""
    address = cluster.lab.address(CLIENT_MACHINE)
    command = shlex.join([sys.executable, str(REPO_ROOT / "tests/support/name_server.py"), address])
    cluster.lab.run(CLIENT_MACHINE, ["sh", "-c", f"{command} >/dev/null 2>&1 &"])
    servers = f"--from-literal=upstreamNameservers={json.dumps([address])}"
    cluster.kubectl("-n", "kube-system", "create", "configmap", "edgekube-dns", servers)


@dataclass(frozen=True)
class Response:
    """An HTTP response. The status is 0 if there was none, and then the text is curl's error."""

    status: int
    text: str

    def json(self):
        assert self.status == 200, self
        return json.loads(self.text)


class HttpClient(ABC):
    """Sends HTTP requests with curl."""

    @abstractmethod
    def run_curl(self, command):
        """Add the destination to a command line of curl, run it, and return the completed process."""

    def send(self, url, *options):
        """Send one request with these additional options of curl."""
        command = ["curl", "--silent", "--show-error", "--max-time", "45", "--noproxy", "*"]
        result = self.run_curl([*command, "--write-out", "%{http_code}", *options, url])
        return Response(int(result.stdout[-3:]), result.stdout[:-3] + result.stderr)

    def wait_for(self, url, *options, status=200):
        """Repeat a request until its response has this status, and return that response."""
        responses = []

        def has_status():
            responses.append(self.send(url, *options))
            return responses[-1].status == status

        try:
            eventually(has_status, f"{url} responds with {status}", TIMEOUT_SECONDS, interval=1)
        finally:
            print(f"{url}: {str(responses[-1])[:200]}")
        return responses[-1]


@dataclass(frozen=True)
class Browser(HttpClient):
    """Sends HTTP requests for any host name to the ingress on node1."""

    cluster: LabCluster
    ca_file: Path

    @property
    def address(self):
        return self.cluster.lab.address("node1")

    def run_curl(self, command):
        destination = ["--cacert", self.ca_file, "--connect-to", f"::{self.address}:"]
        return self.cluster.lab.run(CLIENT_MACHINE, [*command, *destination])


@dataclass(frozen=True)
class Mosquitto:
    """Uses the broker through its node port on the node that does not run it."""

    cluster: LabCluster

    def publish(self, topic, message):
        """Publish a retained message, and wait until the broker has acknowledged it."""
        eventually(
            lambda: self._run("mosquitto_pub", "-t", topic, "-m", message, "-r", "-q", "1").returncode == 0,
            "Mosquitto accepts a message",
            TIMEOUT_SECONDS,
            interval=1,
        )

    def retained(self, topic):
        """Return the retained message of a topic, or an empty string if there is none."""
        return self._run("mosquitto_sub", "-t", topic, "-C", "1", "-W", "3", "-N").stdout

    def _run(self, program, *options):
        lab = self.cluster.lab
        return lab.run(
            CLIENT_MACHINE, ["timeout", "10", program, "-h", lab.address("node1"), "-p", "31883", *options]
        )


@dataclass(frozen=True)
class NodeRed:
    browser: Browser
    url = "http://node-red.home.arpa"

    def deploy_flow(self):
        """Deploy a flow that converts `garden/celsius` to `garden/fahrenheit` on the MQTT broker."""
        common = {"z": "tab", "x": 0, "y": 0}
        mqtt = common | {"broker": "broker", "qos": "1"}
        convert = "msg.payload = msg.payload * 9 / 5 + 32; return msg;"
        flow = [
            {"id": "tab", "type": "tab"},
            {"id": "broker", "type": "mqtt-broker", "broker": "mosquitto", "port": 1883},
            {"id": "in", "type": "mqtt in", "topic": "garden/celsius", "wires": [["convert"]], **mqtt},
            {
                "id": "convert",
                "type": "function",
                "func": convert,
                "outputs": 1,
                "wires": [["out"]],
                **common,
            },
            {"id": "out", "type": "mqtt out", "topic": "garden/fahrenheit", "retain": "true", **mqtt},
        ]
        self.browser.wait_for(f"{self.url}/flows", "--json", json.dumps(flow), status=204)


@dataclass(frozen=True)
class HomeAssistant:
    """Uses the REST and WebSocket APIs as the owner's account."""

    browser: HttpClient
    refresh_token: str
    url = "http://home-assistant.home.arpa"

    @classmethod
    def create_owner(cls, browser):
        """Create the first account, as the web page does at the first visit."""
        browser.wait_for(f"{cls.url}/api/onboarding")
        client_id = f"{cls.url}/"
        account = {"client_id": client_id, "name": "Owner", "username": "owner", "password": PASSWORD}
        body = json.dumps(account | {"language": "en"})
        code = browser.send(f"{cls.url}/api/onboarding/users", "--json", body).json()["auth_code"]
        form = urlencode({"client_id": client_id, "grant_type": "authorization_code", "code": code})
        return cls(browser, browser.send(f"{cls.url}/auth/token", "--data", form).json()["refresh_token"])

    def new_token(self):
        """Return an access token, which lasts 30 minutes."""
        form = {
            "client_id": f"{self.url}/",
            "grant_type": "refresh_token",
            "refresh_token": self.refresh_token,
        }
        response = self.browser.wait_for(f"{self.url}/auth/token", "--data", urlencode(form))
        return response.json()["access_token"]

    def call(self, path, body=None):
        """Send a GET request, or a POST request if there is a body. Repeat it until it succeeds."""
        options = () if body is None else ("--json", json.dumps(body))
        login = ("--oauth2-bearer", self.new_token())
        return self.browser.wait_for(f"{self.url}/api/{path}", *login, *options).json()

    def connect_to_broker(self):
        flow = self.call("config/config_entries/flow", {"handler": "mqtt"})["flow_id"]
        result = self.call(f"config/config_entries/flow/{flow}", {"broker": "mosquitto", "port": 1883})
        assert result["type"] == "create_entry", result

    def wait_for_history(self, entity, value, *, since):
        """Wait until the database has this value of an entity. `since` is a time in UTC."""
        path = f"history/period/{since:%Y-%m-%dT%H:%M:%SZ}?filter_entity_id={entity}"
        eventually(
            lambda: value in [each["state"] for states in self.call(path) for each in states],
            f"the history of {entity} has {value}",
            interval=1,
        )

    def send_over_websocket(self, command):
        """Log in over a WebSocket, send one command, and return its result. This needs a `Browser`."""
        token = self.new_token()

        async def exchange():
            async with (
                aiohttp.ClientSession(headers={"Host": self.url.removeprefix("http://")}) as session,
                session.ws_connect(f"http://{self.browser.address}/api/websocket") as socket,
            ):
                for message in ({"type": "auth", "access_token": token}, {"id": 1, "type": command}):
                    await socket.receive_json(timeout=30)
                    await socket.send_json(message)
                return (await socket.receive_json(timeout=30))["result"]

        pid = self.browser.cluster.lab.machine(CLIENT_MACHINE).handle.pid
        return run_inside(Path(f"/proc/{pid}/ns/net"), lambda: asyncio.run(exchange()))


@dataclass(frozen=True)
class Prometheus:
    browser: Browser
    url = "https://monitoring.home.arpa/prometheus"
    login = ("--user", f"owner:{PASSWORD}")

    def query(self, expression, *, label, **parameters):
        """Evaluate a PromQL expression, and return the value of each series by one of its labels."""
        url = f"{self.url}/api/v1/query?{urlencode({'query': expression, **parameters})}"
        series = self.browser.wait_for(url, *self.login).json()["data"]["result"]
        return {each["metric"].get(label): float(each["value"][1]) for each in series}


@dataclass(frozen=True)
class PostgreSql:
    """Runs psql in the database's pod. It connects to the pod's DNS name and logs in with the password."""

    cluster: LabCluster
    command = (
        *("exec", "--stdin", "postgresql-0", "--", "psql", "--no-align", "--tuples-only", "--quiet"),
        f"postgresql://postgres:{PASSWORD}@postgresql-0.postgresql/postgres",
    )

    def query(self, statements):
        """Wait until the database accepts connections, run SQL statements, and return their output."""
        eventually(
            lambda: self.cluster.kubectl(*self.command, stdin="SELECT 1", check=False) == "1\n",
            "PostgreSQL accepts connections",
            TIMEOUT_SECONDS,
            interval=1,
        )
        return self.cluster.kubectl(*self.command, "--set=ON_ERROR_STOP=on", stdin=statements).strip()

    def start_writer(self):
        """Start a process that inserts rows into `readings`, and prints each committed ID."""
        self.query("CREATE TABLE readings (id serial PRIMARY KEY, note text DEFAULT repeat('x', 500))")
        writer = self.cluster.popen(*self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        writer.stdin.write(b"INSERT INTO readings DEFAULT VALUES RETURNING id \\watch 0.005\n")
        writer.stdin.close()
        return writer
