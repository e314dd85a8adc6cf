"""Tests for parsing scheduler profiles."""

import pytest

from edgekube.server.scheduler.plugins import Plugins
from edgekube.server.scheduler.profiles import InvalidProfile, parse_profiles


def configuration(*profiles):
    return {
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "profiles": list(profiles),
    }


def test_scheduler_profile_disables_plugins_and_sets_weights():
    profiles = parse_profiles(
        configuration(
            {},
            {
                "schedulerName": "packed",
                "plugins": {
                    "score": {
                        "disabled": [{"name": "*"}],
                        "enabled": [{"name": "ImageLocality", "weight": 7}],
                    },
                    "multiPoint": {"disabled": [{"name": "NodePorts"}]},
                },
            },
        ),
        Plugins(),
    )
    assert profiles["default-scheduler"] == Plugins()
    packed = profiles["packed"]
    assert [(plugin.name, plugin.weight) for plugin in packed.scores] == [("ImageLocality", 7)]
    assert {plugin.name for plugin in Plugins().filters} - {plugin.name for plugin in packed.filters} == {
        "NodePorts"
    }


@pytest.mark.parametrize(
    ("config", "field"),
    [
        ({"kind": "Pod"}, "kind"),
        (configuration({}, {}), r"profiles\[1\].schedulerName"),
        (
            configuration({"plugins": {"filter": {"enabled": [{"name": "Magic"}]}}}),
            r"profiles\[0\].plugins.filter.enabled\[0\].name",
        ),
    ],
)
def test_invalid_scheduler_profile_error_names_the_field(config, field):
    with pytest.raises(InvalidProfile, match=field):
        parse_profiles(config, Plugins())
