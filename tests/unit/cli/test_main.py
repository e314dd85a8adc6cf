"""Tests that the errors of the CLI point to their troubleshooting sections."""

import ssl

import pytest

from edgekube.api.errors import Forbidden, NotFound, Unauthorized
from edgekube.cli import main
from edgekube.cli.parsing import UsageError
from edgekube.client.errors import Unreachable
from edgekube.config.membership import NotJoined


def unreachable(cause):
    if isinstance(cause, ssl.SSLCertVerificationError):
        cause.verify_code = 20
    error = Unreachable("no response")
    error.__cause__ = cause
    return error


@pytest.fixture
def printed_lines(monkeypatch, capsys):
    def run_failing(command, error):
        def fail(_words):
            raise error

        monkeypatch.setattr(main, "run", fail)
        monkeypatch.setattr("sys.argv", ["edgekube", command])
        with pytest.raises(SystemExit):
            main.main()
        return capsys.readouterr().err.splitlines()

    return run_failing


@pytest.mark.parametrize(
    ("error", "section"),
    [
        (unreachable(ConnectionRefusedError()), "server.md#kubectl-cannot-connect"),
        (unreachable(TimeoutError()), "server.md#kubectl-cannot-connect"),
        (unreachable(ssl.SSLCertVerificationError()), "server.md#the-servers-certificate-is-not-trusted"),
        (Unauthorized("Unauthorized"), "server.md#your-credentials-are-rejected"),
        (Forbidden('pods is forbidden: User "joe" cannot list'), "server.md#a-request-is-forbidden"),
        (NotJoined("joining failed"), "nodes.md#a-node-does-not-join"),
        (UsageError("needs root", problem_reason="NotRoot"), "nodes.md#a-command-needs-root"),
        (Forbidden('pods "web" is forbidden: exceeded quota'), ""),
        (NotFound('pods "web" not found'), ""),
        (UsageError("unknown flag"), ""),
    ],
)
def test_error_is_followed_by_its_section_if_it_has_one(printed_lines, error, section):
    assert printed_lines("get", error)[1:] == ([f"See docs/troubleshooting/{section}"] if section else [])


def test_last_log_line_of_a_service_has_both_the_error_and_its_section(printed_lines):
    assert printed_lines("agent", NotJoined("joining failed")) == [
        "error: joining failed (see docs/troubleshooting/nodes.md#a-node-does-not-join)"
    ]


def test_error_is_followed_by_its_notes():
    error = Unreachable("Unable to connect to the server")
    error.add_note("The settings are saved.")
    assert main._with_hints(error, ["mqtt", "add"]).splitlines()[:2] == [
        str(error),
        "The settings are saved.",
    ]
