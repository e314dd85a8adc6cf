"""Tests `edgekube alert` with the real Apprise, and heartbeats. The suite `dashboards` has more cases."""

import pytest

from edgekube.cli.parsing import UsageError
from edgekube.lib.process.programs import run_program
from edgekube.server.alerts import delivery
from tests.support.alerts import receiving
from tests.support.dashboards import api_config, background, fleet, options, served

__all__ = ["api_config", "background", "fleet", "options", "served"]


async def test_commands_report_the_real_result_and_never_reveal_the_url(
    fleet, served, capsys, caplog, monkeypatch
):
    commands = []

    def record(*command, **more):
        commands.extend(command)
        return run_program(*command, **more)

    monkeypatch.setattr(delivery, "run_program", record)
    with receiving() as ntfy:
        assert await served.edgekube("alert", "add", f"ntfy://{ntfy.address}/hunter2") == 0
        ((_, _, message),) = ntfy.received
        assert (message["topic"], message["title"]) == ("hunter2", "farm: test message")
        ntfy.response = (403, b'{"code": 40301, "error": "forbidden"}')
        assert await served.edgekube("alert", "test") == 1
        with pytest.raises(UsageError, match="was not added"):
            await served.edgekube("alert", "add", "--heartbeat", f"http://{ntfy.address}/hunter2")
    assert await served.edgekube("alert", "list", "-o", "json") == 0
    assert await served.edgekube("alert", "remove", "Alert ntfy") == 0
    with pytest.raises(UsageError, match="No alerts are set up"):
        await served.edgekube("alert", "test")
    output = "".join(capsys.readouterr())
    assert output.count("the service responded with HTTP status 403") == 2
    assert "hunter2" not in output + caplog.text + " ".join(commands)


async def test_heartbeat_succeeds_only_if_the_service_has_counted_it():
    sender = delivery.Delivery()
    with receiving() as service:
        url = f"http://{service.address}/api/push/hunter2?status=up&msg=OK&ping="
        await sender.ping(url)
        assert service.received[0][1] == "/api/push/hunter2?status=up&msg=OK&ping="
        for response, cause in {
            (404, b""): "404",
            (302, b""): "302",
            (200, b"OK (not found)"): "no check",
        }.items():
            service.response = response
            with pytest.raises(delivery.DeliveryError, match=cause):
                await sender.ping(url)
    with pytest.raises(delivery.DeliveryError, match=r"^the connection was refused$"):
        await sender.ping(url)


async def test_killed_apprise_is_reported_as_a_lack_of_memory(monkeypatch):
    assert await delivery.Delivery().resolve("json://localhost")
    monkeypatch.setattr(delivery, "_program", lambda _: ("sh", "-c", "kill -9 $$"))
    with pytest.raises(delivery.DeliveryError, match="server was low on memory"):
        await delivery.Delivery().resolve("json://localhost")
