"""Parse a command line as `edgekube server` and `edgekube agent` do."""

from edgekube.cli.commands import BY_NAME, build_parser
from edgekube.cli.machine.host import given_settings
from edgekube.config.settings import agent, server


def server_options(*flags):
    parsed = build_parser(BY_NAME["server"]).parse(["--advertise=127.0.0.1", *flags])
    return server.options_of(given_settings(parsed, server.TABLE))


def agent_options(*flags):
    parsed = build_parser(BY_NAME["agent"]).parse(["--node-name=a", *flags])
    return agent.options_of(given_settings(parsed, agent.TABLE))
