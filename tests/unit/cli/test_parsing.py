"""The command line: what it takes, and what it says of mistakes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from edgekube.cli.commands import BY_NAME, parser_of
from edgekube.cli.hints import pasteable
from edgekube.cli.machine import lab
from edgekube.cli.main import leaves, message_of, run
from edgekube.cli.parsing import UsageError, split_verb

EDGEKUBE = Path(sys.executable).with_name("edgekube")


@pytest.fixture(autouse=True)
def _no_kubectl(monkeypatch):
    monkeypatch.setenv("PATH", "")


@pytest.mark.parametrize(
    ("line", "verb", "rest"),
    [
        ("get pods", "get", "pods"),
        ("-n home get pods", "get", "-n home pods"),
        ("-nhome --context=x get pods -w", "get", "-nhome --context=x pods -w"),
        ("--insecure-skip-tls-verify get pods", "get", "--insecure-skip-tls-verify pods"),
        ("--version", "", "--version"),
        ("-n home", "", "-n home"),
        ("", "", ""),
    ],
)
def test_options_may_stand_before_the_verb(line, verb, rest):
    assert split_verb(line.split()) == (verb, rest.split())


def test_options_may_stand_among_the_names():
    options = parser_of(BY_NAME["delete"]).parse(
        ["pod", "-n", "home", "a", "--wait=false", "b", "--force=true"]
    )
    assert (options.what, options.namespace, options.wait, options.force) == (
        ["pod", "a", "b"],
        "home",
        False,
        True,
    )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("gte pods", 'unknown command "gte"; did you mean get'),
        ("pot-forward x 80", "did you mean port-forward"),
        ("get pods --no-haeders", "unknown option: --no-haeders; did you mean --no-headers"),
        ("logs", "the following arguments are required: POD"),
        ("exec web ls", "unexpected arguments: ls"),
        ("exec web", "specify the command after two dashes"),
        ("logs web --tail=two", "invalid int value: 'two'"),
        ("apply", "edgekube apply -f FILE"),
        ("apply -f /dev/null", "no objects passed to apply"),
        ("apply -f https://x/y.yaml", "Download the file first"),
        ("up --port 700000", "argument --port: '700000' is no port"),
        ("up --name a/b", "argument --name: 'a/b': use lower case letters"),
        ("up --node-name a_b", "argument --node-name: 'a_b': use lower case letters"),
        ("up --agent-flag=--nope", "--agent-flag: unknown option: --nope"),
        ("agent --server 10.0.0.1", "write it as https://HOST:6443"),
        ("apply -f /nowhere/x.yaml", "/nowhere/x.yaml: No such file or directory"),
    ],
)
def test_mistakes_say_what_would_be_right(line, message, tmp_path, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    (tmp_path / "config").write_text(
        "{current-context: a, contexts: [{name: a, context: {cluster: a}}], clusters: [{name: a, cluster: {server: 'http://127.0.0.1:1'}}]}"
    )
    with pytest.raises(UsageError) as error:
        run(line.split())
    assert message in str(error.value)


@pytest.mark.parametrize(
    "line",
    [
        "drain pi-1 --timeout",
        "delete pod -l app=web --timeout",
        "get pods --request-timeout",
        "logs web --since",
        "token create --ttl",
        "up --timeout",
        "agent --shutdown-grace-period",
        "agent --minimum-image-ttl-duration",
    ],
)
def test_every_verb_takes_the_same_durations(line):
    verb, *words = line.split()
    name = words[-1][2:].replace("-", "_")

    def parsed(text):
        options = vars(parser_of(BY_NAME[verb]).parse([*words, text]))
        return options["patience" if verb == "up" else name]

    assert [parsed(text) for text in ("4s", "1m30s", "1.5h", "500ms", "0")] == [4, 90, 5400, 0.5, 0]
    with pytest.raises(UsageError, match="'4x' is no duration; 90s, 5m and 1h30m are"):
        parsed("4x")
    if "timeout" in name:
        assert parsed("1") == 1
    else:
        with pytest.raises(UsageError, match="'1' needs a unit"):
            parsed("1")


def test_help_and_version(capsys):
    assert run(["--help"]) == 0
    assert run(["help"]) == 0
    text = capsys.readouterr().out
    assert all(f"  {name} " in text for name in BY_NAME)
    with pytest.raises(SystemExit) as end:
        run(["help", "get"])
    assert end.value.code == 0
    assert "--field-selector" in capsys.readouterr().out
    assert run(["--version"]) == 0
    assert capsys.readouterr().out.startswith("edgekube Version: ")


def test_errors_are_lines_and_no_tracebacks():
    group = BaseExceptionGroup(
        "", [FileNotFoundError(2, "No such file", "x"), ExceptionGroup("", [UsageError("b")])]
    )
    assert [message_of(each) for each in leaves(group)] == ["error: x: No such file", "error: b"]


def program(*words, env=None, **more):
    return subprocess.run(
        [EDGEKUBE, *words],
        capture_output=True,
        text=True,
        env={**os.environ, **(env or {})},
        check=False,
        **more,
    )


def test_ordinary_mistakes_print_one_line(tmp_path):
    (tmp_path / "latin").write_bytes(b"a: \xe9")
    closed = {"KUBECONFIG": str(tmp_path / "config")}
    (tmp_path / "config").write_text(
        "{current-context: a, contexts: [{name: a, context: {cluster: a}}], clusters: [{name: a, cluster: {server: 'https://127.0.0.1:1'}}]}"
    )
    for words, env, text in (
        (
            ["get", "pods"],
            closed,
            "The connection to the server 127.0.0.1:1 was refused - did you specify the right host or port?\n",
        ),
        (
            ["apply", "-f", tmp_path / "latin"],
            closed,
            f"error: {tmp_path}/latin: not a UTF-8 text: unexpected end of data at byte 3\n",
        ),
        (["get", "pods"], {"KUBECONFIG": str(tmp_path / "latin")}, f"error: {tmp_path}/latin: "),
        (["get", "pods"], {"KUBECONFIG": str(tmp_path)}, f"error: {tmp_path}: Is a directory\n"),
        (
            ["get", "pods"],
            {"HOME": str(tmp_path), "KUBECONFIG": str(tmp_path / "no")},
            f"error: no kubeconfig at {tmp_path}/no\n",
        ),
    ):
        said = program(*words, env=env)
        assert (said.returncode, said.stdout) == (1, "")
        assert said.stderr.startswith(text)
        assert "Traceback" not in said.stderr


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_scripts(shell):
    said = program("completion", shell)
    assert "edgekube" in said.stdout
    assert said.returncode == 0


@pytest.mark.parametrize(("typed", "verb"), [("sna", "snapshot"), ("port-", "port-forward")])
def test_completion_of_verbs(typed, verb, tmp_path):
    line = f"edgekube --context x {typed}"
    answer = tmp_path / "answer"
    env = {
        "_ARGCOMPLETE": "1",
        "_ARGCOMPLETE_IFS": " ",
        "COMP_LINE": line,
        "COMP_POINT": str(len(line)),
        "_ARGCOMPLETE_STDOUT_FILENAME": str(answer),
        "COMP_TYPE": "9",
        "_ARGCOMPLETE_SUPPRESS_SPACE": "1",
    }
    said = program(env=env)
    assert (said.returncode, said.stderr) == (0, "")
    assert answer.read_text() == verb


def test_command_lines_in_errors_can_be_pasted(monkeypatch):
    monkeypatch.setattr("sys.argv", [str(EDGEKUBE)])
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    text = pasteable(
        "no lab; edgekube lab up, or: sudo edgekube up; /var/lib/edgekube up is a path", ("lab", "up")
    )
    assert text == f"no lab; {EDGEKUBE} lab up, or: sudo {EDGEKUBE} up; /var/lib/edgekube up is a path"
    monkeypatch.setenv("PATH", str(EDGEKUBE.parent))
    # A person's PATH is not what sudo looks at.
    assert pasteable("edgekube up; sudo edgekube up", ("up",)) == f"edgekube up; sudo {EDGEKUBE} up"
    monkeypatch.setattr("os.geteuid", lambda: 0)
    assert pasteable("sudo edgekube up", ("up",)) == "edgekube up"


def test_getting_something_loads_no_library_it_can_do_without():
    """They are half of the time that a command line takes."""
    code = "import edgekube.cli.main, edgekube.cli.kube.get, sys; print([m for m in ('msgspec', 'asyncio', 'dataclasses') if m in sys.modules])"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert said.stdout == "[]\n"


def test_the_only_lab_needs_no_name(tmp_path, monkeypatch):
    monkeypatch.setattr(lab, "LABS", tmp_path / "labs")

    def found(*words):
        return lab._directory(parser_of(BY_NAME["lab"]).parse(words))

    assert found("status") == tmp_path / "labs" / "lab"
    lab._register(tmp_path / "elsewhere", "mine")
    (tmp_path / "elsewhere").mkdir()
    assert found("status") == found("status", "--name", "mine") == tmp_path / "elsewhere"
    assert found("up") == tmp_path / "labs" / "lab"
    with pytest.raises(UsageError, match=f"by --name; there is mine in {tmp_path}/elsewhere"):
        found("down")
    assert found("down", "--name", "mine") == tmp_path / "elsewhere"
    (tmp_path / "labs" / "second").mkdir()
    with pytest.raises(UsageError, match="several labs: mine, second"):
        found("status")
    lab._forget(tmp_path / "elsewhere")
    assert found("status") == tmp_path / "labs" / "second"


def test_a_lab_in_a_directory_of_somebody_is_ended_by_its_name_alone(tmp_path, monkeypatch):
    monkeypatch.setattr(lab, "LABS", tmp_path / "labs")
    theirs = tmp_path / "theirs"
    theirs.mkdir()
    (theirs / "lab.json").touch()
    lab._register(theirs, "lab")
    with pytest.raises(UsageError, match=f"lab in {theirs}"):
        run(["lab", "down"])
    with pytest.raises(UsageError, match=f"there is a lab lab in {theirs}"):
        run(["lab", "up", "--directory", str(tmp_path / "mine")])
    assert (theirs / "lab.json").exists()
