"""Publishes real Home Assistant and Mosquitto under the image names of the examples, and uses them."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from tests.support.machines import internet
from tests.support.machines.nspawn import NAMESPACES, Lan, Machine
from tests.support.registry import upload_image
from tests.support.waiting import eventually
from tests.system.apps.real_programs.clients import TIMEOUT_SECONDS, HomeAssistant, HttpClient
from tests.system.apps.real_programs.images import RECIPES, build_image
from tests.system.network.home import lease_of

BAD_IMAGE = "ghcr.io/home-assistant/home-assistant:beta"
ENTITY = "sensor.cellar"
# The image lacks the libraries that Home Assistant's default configuration needs.
START_SCRIPT = """
[ -s /config/configuration.yaml ] || printf 'frontend:\\nhistory:\\n' > /config/configuration.yaml
exec hass --config /config --skip-pip
"""
BAD_START_SCRIPT = "sleep 5; python3 -c 'import a_library_that_the_update_lacks' 2>&1 | tail -n 1; exit 1"


def publish_images(lan: Lan) -> None:
    """Upload the images to the registry of the LAN's stand-in for the Internet."""

    def publish(name, repository, *, tag, **changes):
        config, layer = build_image(name, replace(RECIPES[name], **changes))
        url = f"https://{internet.ADDRESSES[internet.REGISTRY]}/v2/{repository}"
        upload_image(NAMESPACES / lan.namespace, url, tag=tag, config=config, layers=[layer])

    publish("mosquitto", "library/eclipse-mosquitto", tag="2")
    for tag, script in (("stable", START_SCRIPT), ("beta", BAD_START_SCRIPT)):
        publish("home-assistant", "home-assistant/home-assistant", tag=tag, entrypoint=("sh", "-c", script))


@dataclass(frozen=True)
class LanClient(HttpClient):
    """Connects from the laptop to the apps. It tries the boards itself, without using the cluster's API."""

    laptop: Machine
    boards: Sequence[Machine]

    def addresses(self):
        return [address for board in self.boards if board.is_on() and (address := lease_of(board))]

    def attempt(self, *command):
        return self.laptop.lan.attempt(["nsenter", f"--net={NAMESPACES / self.laptop.namespace}", *command])

    def run_curl(self, command):
        def has_open_port(address):
            return self.attempt("timeout", 3, "bash", "-c", f": </dev/tcp/{address}/8123").returncode == 0

        def find():
            return list(filter(has_open_port, self.addresses()))

        addresses = eventually(find, "a board runs Home Assistant", 3 * TIMEOUT_SECONDS, interval=5)
        assert len(addresses) == 1, f"Home Assistant runs on each of {addresses}"
        return self.attempt(*command, "--connect-to", f"::{addresses[0]}:8123")

    def publish(self, topic, message):
        """Publish a retained message through the node port of each board, which must all work."""
        for address in self.addresses():
            command = ("mosquitto_pub", "-h", address, "-p", 31883, "-q", 1, "-r", "-t", topic, "-m", message)
            eventually(
                lambda command=command: self.attempt("timeout", 10, *command).returncode == 0,
                f"Mosquitto accepts a message at {address}",
                TIMEOUT_SECONDS,
            )


class Sensor:
    """A humidity sensor whose readings reach Home Assistant's history through Mosquitto."""

    def __init__(self, client: LanClient, home_assistant: HomeAssistant) -> None:
        self._client = client
        self._home_assistant = home_assistant
        self._since = datetime.now(UTC)
        self._readings: list[str] = []

    def measure(self) -> None:
        """Send a new reading, and check that the history has it and every earlier one."""
        reading = str(50 + len(self._readings))
        self._home_assistant.call("")
        description = {"name": "Cellar", "unique_id": "cellar", "state_topic": "cellar/humidity"}
        self._client.publish("homeassistant/sensor/cellar/config", json.dumps(description))
        self._client.publish("cellar/humidity", reading)
        eventually(
            lambda: self._home_assistant.call(f"states/{ENTITY}")["state"] == reading,
            "Home Assistant has received the reading",
            TIMEOUT_SECONDS,
            interval=5,
        )
        self._readings.append(reading)
        for each in self._readings:
            self._home_assistant.wait_for_history(ENTITY, each, since=self._since)
