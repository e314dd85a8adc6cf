"""Tests that the setting `profile: hardened` reaches the server and the agent."""

from pathlib import Path

import pytest

from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.config.profiles import with_server_profile
from edgekube.install.service_settings import checked_arguments
from edgekube.install.settings import Settings
from edgekube.install.steps import ProvisionError
from edgekube.server.app.config import api_config
from edgekube.server.ha.state import MemberState, Phase, effective_options, settings_of
from edgekube.server.security import credentials
from tests.support.service_options import agent_options, server_options


def options_from(**settings):
    """Return the options of the server and the agent on a machine with this settings file."""
    values = {name.replace("_", "-"): value for name, value in settings.items()}
    values |= {"advertise": "127.0.0.1", "node-name": "a"}
    arguments = checked_arguments(Settings("both", values), has_token=False)
    return server_options(*arguments["server"]), agent_options(*arguments["agent"])


def summary(**settings):
    server, agent = options_from(**settings)
    options = with_server_profile(server)
    kubelet = agent.node.kubelet
    return (
        options.pod_security_default,
        options.pod_security_exempt,
        options.discovery,
        options.audit_log_path,
        kubelet.get("seccomp_default", False),
        kubelet.get("pod_max_pids"),
    )


def test_one_setting_hardens_the_server_and_the_agent():
    assert summary() == ("", set(), True, None, False, None)
    audit_log = Path("/var/lib/edgekube/server/logs/audit.log")
    assert summary(profile="hardened") == ("restricted", {"kube-system"}, False, audit_log, True, 4096)


def test_explicit_settings_take_precedence_over_the_profile():
    found = summary(
        profile="hardened",
        pod_security_default="baseline",
        pod_security_exempt_namespaces=["a", "b"],
        audit_log_path="/audit.log",
        seccomp_default=False,
        pod_max_pids=-1,
    )
    assert found == ("baseline", {"a", "b"}, False, Path("/audit.log"), False, -1)


def test_hardened_node_allows_ssh_streams_only_on_request():
    assert options_from(profile="hardened")[1].node.kubelet["ssh_ports"] == ()
    assert options_from(profile="hardened", ssh_ports=[2222, 22])[1].node.kubelet["ssh_ports"] == (2222, 22)


def test_joining_server_inherits_the_profile_and_passes_it_to_the_api_server(tmp_path):
    first, _ = options_from(profile="hardened", pod_security_exempt_namespaces="a")
    state = MemberState(phase=Phase.MEMBER, address="127.0.0.1", settings=settings_of(first))
    own = ServerOptions(data_dir=tmp_path)
    options = with_server_profile(effective_options(own, state))
    paths = ServerPaths(tmp_path)
    config = api_config(options, credentials.prepare(options, paths), paths)
    assert (config.pod_security_default, config.pod_security_exempt) == ("restricted", {"a"})
    assert config.auditor is not None


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"profile": "cis"}, ": profile: "),
        ({"pod_security_default": "strict"}, ": pod-security-default: "),
        ({"pod_security_exempt_namespaces": "Not_A_Name"}, ": pod-security-exempt-namespaces: "),
        ({"profile": "hardened", "insecure_join": True}, "--insecure-join cannot be used"),
    ],
)
def test_invalid_settings_are_rejected(settings, message):
    with pytest.raises(ProvisionError, match=message):
        options_from(**settings)
