"""Helpers that operate a lab with three servers from its client machine."""

import contextlib
import http.client
import json
import socket
import time
from pathlib import Path

from edgekube.client import kubeconfig
from edgekube.config.paths import SERVERS_PATH
from edgekube.host.network import netns
from edgekube.lab.topology import virtual_ip
from tests.support.e2e.harness import BIN, IMAGE
from tests.support.waiting import eventually

CORE = "/api/v1/namespaces/default"
NODE_PORT = 30080


class Refused(Exception):
    def __init__(self, code, message):
        super().__init__(code, message)
        self.code = code


FAILURES = (Refused, OSError, http.client.HTTPException)


class Connection(http.client.HTTPConnection):
    """An HTTP connection from the lab's client machine that reconnects after a failure.

    It uses TLS if it is given an SSL context.
    """

    def __init__(self, namespace, address, port, context, timeout):
        super().__init__(address, port, timeout=timeout)
        self._namespace = namespace
        self._context = context

    def connect(self):
        family = socket.AF_INET6 if ":" in self.host else socket.AF_INET
        self.sock = netns.run_inside(self._namespace, lambda: socket.socket(family))
        self.sock.settimeout(self.timeout)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock.connect((self.host, self.port))
        if self._context:
            self.sock = self._context.wrap_socket(self.sock, server_hostname=self.host)

    @contextlib.contextmanager
    def stream(self, path, method="GET", body=None):
        try:
            self.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
            with self.getresponse() as response:
                if response.status >= 300:
                    raise Refused(response.status, response.read().decode())
                yield response
        except BaseException:
            self.close()
            raise

    def call(self, path, method="GET", body=None):
        with self.stream(path, method, body) as response:
            return json.loads(response.read())


class ControlPlane:
    """The servers of a lab, with helpers that call their API and inspect their processes."""

    def __init__(self, tools):
        self.tools = tools
        self.lab = tools.lab
        self.names = self.lab.servers
        self.virtual_ip = virtual_ip(self.lab.options)
        self._namespace = Path(f"/proc/{self.lab.machine('client1').handle.pid}/ns/net")
        self.read_kubeconfig()

    def read_kubeconfig(self):
        self._context = kubeconfig.load((self.tools.paths.kubeconfig,)).ssl_context()

    def connect(self, server_name="", timeout=30):
        """Return a connection to the named server, or to the virtual IP if the name is empty."""
        address = self.lab.address(server_name) if server_name else self.virtual_ip
        return Connection(self._namespace, address, 6443, self._context, timeout)

    def call(self, server_name, *request):
        with contextlib.closing(self.connect(server_name)) as connection:
            return connection.call(*request)

    def attempt(self, server_name, *request):
        with contextlib.suppress(*FAILURES), contextlib.closing(self.connect(server_name, 10)) as connection:
            return connection.call(*request)

    def ask_service(self):
        connection = Connection(self._namespace, self.lab.address("node1"), NODE_PORT, None, 3)
        with contextlib.closing(connection), connection.stream("/") as response:
            return response.read()

    def edgekube(self, server_name, *args):
        """Run an edgekube command on a server, against that server's own API."""
        access = (
            "--kubeconfig",
            str(self.lab.paths_of(server_name).kubeconfig),
            "--server",
            "https://127.0.0.1:6443",
        )
        return self.lab.run(server_name, [str(BIN / "edgekube"), *access, *args], timeout=180)

    def offline(self, server_name, *args):
        """Run an edgekube command on the data directory of a stopped server."""
        done = self.lab.run(
            "client1",
            [str(BIN / "edgekube"), *args, "--data-dir", str(self.lab.paths_of(server_name).root)],
            timeout=180,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def holders(self):
        """Return the names of the servers that currently hold the virtual IP."""
        found = []
        for name in self.names:
            with contextlib.suppress(OSError):
                handle = self.lab.machine(name).handle
                if (
                    handle
                    and f"-- {self.virtual_ip}\n" in Path(f"/proc/{handle.pid}/net/fib_trie").read_text()
                ):
                    found.append(name)
        return found

    def brokers_of(self, node):
        """Return the names of the servers whose MQTT brokers the node is connected to."""
        peers = self.lab.run(node, ["ss", "-Htn", "state", "established"]).stdout
        return [name for name in self.names if f"{self.lab.address(name)}:8883" in peers]

    def leader(self):
        return eventually(self.holders, "a server holds the virtual IP")[0]

    def wait_healthy(self, *names):
        names = names or self.names

        def healthy(server_name):
            members = (self.attempt(server_name, SERVERS_PATH) or {}).get("members", ())
            states = {member["name"]: member["healthy"] and member["voter"] for member in members}
            return states == dict.fromkeys(names, True) and self.attempt(
                server_name, f"{CORE}/events?limit=1"
            )

        # Poll slowly. Each check costs four TLS handshakes, at a time when a server is trying to start.
        eventually(lambda: all(map(healthy, names)) or time.sleep(1), f"{names} are the healthy members", 180)

    def processes(self, server_name):
        """Return the PIDs of the `server_pid`, `etcd` and `mosquitto` processes on a server."""

        def children(pid):
            return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]

        (server_pid,) = children(self.lab.machine(server_name).handle.pid)
        return {"server": server_pid} | {
            Path(f"/proc/{pid}/comm").read_text().strip(): pid for pid in children(server_pid)
        }

    def log(self, server_name):
        file = self.lab.log_dir(server_name) / "server.log"
        return file.read_text() if file.exists() else ""

    def start_pods(self):
        """Run one pod on each node. It serves HTTP behind a NodePort and logs a line twice a second."""
        script = (
            "mkdir /w; hostname >/w/index.html; httpd -p 8080 -h /w; while :; do echo tick; sleep 0.5; done"
        )
        for node in self.lab.names:
            spec = {
                "nodeName": node,
                "containers": [{"name": "web", "image": IMAGE, "command": ["sh", "-c", script]}],
            }
            self.call(
                "",
                f"{CORE}/pods",
                "POST",
                {"metadata": {"name": node, "labels": {"app": "web"}}, "spec": spec},
            )
        spec = {
            "type": "NodePort",
            "selector": {"app": "web"},
            "ports": [{"port": 8080, "nodePort": NODE_PORT}],
        }
        self.call("", f"{CORE}/services", "POST", {"metadata": {"name": "web"}, "spec": spec})
        self.tools.kubectl("wait", "--for=condition=Ready", "pods", "--all", "--timeout=120s", timeout=150)
        self.first_containers = self.containers()

    def containers(self, server_name=""):
        pods = self.call(server_name, f"{CORE}/pods?labelSelector=app=web")["items"]
        return {
            pod["metadata"]["uid"]: [
                (each["containerID"], each["restartCount"]) for each in pod["status"]["containerStatuses"]
            ]
            for pod in pods
        }

    def wait_logs(self, *names):
        def answers(server_name, pod):
            with (
                contextlib.suppress(*FAILURES),
                contextlib.closing(self.connect(server_name, 5)) as connection,
                connection.stream(f"{CORE}/pods/{pod}/log?tailLines=1") as response,
            ):
                return response.read() == b"tick\n"

        pairs = [(name, pod) for name in names or self.names for pod in self.lab.names]
        eventually(lambda: all(answers(*pair) for pair in pairs), "every server returns pod logs", 120)
