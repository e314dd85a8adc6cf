"""Tests the parts of the MQTT dashboards that need no real broker."""

from dataclasses import replace

import pytest

from edgekube.server.app.dashboards.broker import dashboard_access, dashboard_broker_options
from edgekube.server.dashboards.mqtt.settings import (
    BrokerUser,
    InvalidSettings,
    parse_broker,
    parse_user,
)
from tests.support.dashboard_delays import short_delays

__all__ = ["short_delays"]


@pytest.mark.parametrize(
    "values",
    [
        {"url": "http://a"},
        {"url": "mqtt://a:x"},
        {"url": "mqtt://u:p@a"},
        {"url": "mqtt://a..b"},
        {"allow": "#"},
        {"allow": "deployment/web/restart"},
        {"discovery-prefix": "+"},
    ],
)
def test_invalid_mqtt_broker_setting_is_rejected_with_its_name(values):
    with pytest.raises(InvalidSettings, match=next(iter(values))):
        parse_broker({"url": "mqtt://a"} | values)


@pytest.mark.parametrize(
    ("own", "other", "is_passed_on"),
    [
        ((), (), True),
        (("node/a/reboot",), ("node/+/cordon",), True),
        (("node/+/reboot",), ("node/a/reboot",), True),
        (("node/a/reboot",), ("node/+/reboot",), False),
        (("node/a/reboot",), ("node/b/reboot",), False),
        ((), ("node/a/reboot",), False),
    ],
)
def test_broker_passes_on_forbidden_commands_only_if_the_server_refuses_them(own, other, is_passed_on):
    lines = dashboard_access("farm", [BrokerUser("other", "", other), BrokerUser("own", "", own)])
    assert ("topic write edgekube/farm/+/+/reboot" in lines.partition("user own")[2]) is is_passed_on


def test_mqtt_user_secret_cannot_inject_lines_into_the_password_file():
    with pytest.raises(InvalidSettings):
        parse_user("a", {"password-hash": f"$7$101${'a' * 16}${'a' * 86}==\n_server:x"})


@pytest.mark.parametrize(
    ("bind", "expected"),
    [
        (("127.0.0.1",), ("127.0.0.1",)),
        (("::1",), ("::1", "127.0.0.1")),
        (("127.0.0.1", "::1"), ("::1", "127.0.0.1")),
        (("::",), ()),
    ],
)
def test_dashboard_broker_stays_off_the_lan_if_the_server_listens_only_on_loopback(options, bind, expected):
    assert dashboard_broker_options(replace(options, bind=bind)).bind == expected
