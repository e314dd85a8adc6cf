"""Checks the output of every kubectl command that uses the API server against transcripts.

A transcript is a text file with these kinds of lines:

- `$ ...` is a command.
- `< ...` is its standard input.
- `! code` is its exit code, which defaults to 0.
- Any other line is expected output. `...` matches any text, and repeated whitespace is ignored.

Each transcript has its own namespace, so the transcripts can run concurrently against one server.
"""

import asyncio
import base64
import os
import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.served_api import controlled, serving

pytestmark = pytest.mark.timeout(180)
TRANSCRIPTS = sorted((Path(__file__).parent / "transcripts").glob("*.txt"))
# Transcripts that need exclusive use of the node.
EXCLUSIVE = {"nodes"}
EDITOR = r"""#!/bin/sh
sed -i 's/^  \([ab]\): .*/  \1: edited/; s/^    \([b]\): .*/    \1: edited/' "$1"
"""
KUSTOMIZATION = """
namePrefix: my-
labels: [{pairs: {app: kust}}]
resources: [map.yaml]
"""
MAP = "{apiVersion: v1, kind: ConfigMap, metadata: {name: map}, data: {x: '1'}}"


@dataclass
class Step:
    command: str
    stdin: str = ""
    code: int = 0
    lines: list[str] = field(default_factory=list)


def parse_transcript(text):
    steps = []
    for line in text.splitlines():
        if line.startswith("$ "):
            steps.append(Step(line[2:]))
        elif line.startswith("< "):
            steps[-1].stdin = line[2:]
        elif line.startswith("! "):
            steps[-1].code = int(line[2:])
        else:
            steps[-1].lines.append(line)
    return steps


def split_command(command):
    """Split a command as a shell would, but keep JSON and selectors intact."""
    if "{" in command or "(" in command:
        head, _, rest = command.partition(" -p ")
        return [*re.findall(r"(?:-l [^-]+(?=-o)|\S+)", head), *(("-p", rest) if rest else ())]
    return shlex.split(command)


def matches(expected, actual):
    shape = " ".join(expected.split())
    found = " ".join(actual.split())
    pattern = ".*".join(
        re.escape(part.strip()) + r"\s*" if part.strip() else "" for part in shape.split("...")
    )
    return re.fullmatch(pattern.replace(r".*", r"\s*.*"), found, re.DOTALL)


def signing_request():
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "joe")])
    csr = x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, SHA256())
    return base64.b64encode(csr.public_bytes(Encoding.PEM)).decode()


async def run_transcript(cluster, path, env):
    """Run a transcript and return a description of each mismatch."""
    name = path.stem
    substitutions = {
        "$NS": name,
        "$URL": cluster.url,
        "$FOLDER": str(cluster.folder / "kust"),
        "$CSR": signing_request(),
    }

    def fill(text):
        return re.sub(r"\$(NS|URL|FOLDER|CSR)", lambda found: substitutions[found[0]], text)

    mismatches = []
    for step in parse_transcript(path.read_text()):
        expected = fill("\n".join(step.lines))
        command = split_command(fill(step.command))
        command = cluster.kubectl_command("--namespace", name, *command)
        code, actual = await cluster.call(*command, stdin=fill(step.stdin), env=env)
        if code != step.code or not matches(expected, actual):
            mismatches.append(
                f"{name}: $ {step.command}\nexpected {step.code}: {expected}\nactual {code}: {actual}"
            )
    return mismatches


def prepare(folder):
    """Write the editor script and the kustomization that transcripts use, and return the environment."""
    editor = folder / "editor"
    editor.write_text(EDITOR)
    editor.chmod(0o755)
    (folder / "kust").mkdir()
    (folder / "kust" / "kustomization.yaml").write_text(KUSTOMIZATION)
    (folder / "kust" / "map.yaml").write_text(MAP)
    return {**os.environ, "KUBE_EDITOR": str(editor), "HOME": str(folder)}


async def test_kubectl_output_matches_the_recorded_sessions(schemas, tmp_path):
    env = prepare(tmp_path)
    semaphore = asyncio.Semaphore(4)

    async def one(cluster, path):
        async with semaphore:
            return await run_transcript(cluster, path, env)

    async with serving(schemas, tmp_path) as cluster, controlled(cluster):
        for path in TRANSCRIPTS:
            await cluster.kubectl("create", "namespace", path.stem)
        together = [path for path in TRANSCRIPTS if path.stem not in EXCLUSIVE]
        found = await asyncio.gather(*(one(cluster, path) for path in together))
        for path in TRANSCRIPTS:
            if path.stem in EXCLUSIVE:
                found.append(await run_transcript(cluster, path, env))
    mismatches = [each for part in found for each in part]
    assert not mismatches, "\n\n".join(mismatches)


# These commands need a running node. They are tested in test_streams.py, tests/unit/apiserver/streams and
# tests/e2e.
TESTED_ELSEWHERE = {"attach", "cp", "exec", "logs", "port-forward", "proxy", "top"}
NO_SERVER = {"completion", "config", "kuberc", "options", "plugin"}
"""Commands that never contact a server."""


async def test_every_kubectl_command_has_recorded_expected_output_or_is_explicitly_excluded(cluster):
    help_text = await cluster.kubectl("--help")
    commands = set(re.findall(r"^  ([a-z-]+) {2,}", help_text, re.MULTILINE))
    covered = {step.command.split()[0] for path in TRANSCRIPTS for step in parse_transcript(path.read_text())}
    assert len(commands) > 35
    assert commands - covered - TESTED_ELSEWHERE - NO_SERVER == set()


def test_recorded_kubectl_sessions_are_parsed_and_matched_with_wildcards():
    assert matches("a ... c", "a  b\nc")
    assert matches("a\n...", "a")
    assert not matches("a ... c", "a b d")
    assert not matches("", "a")
    (step,) = parse_transcript("$ get pods\n< x\n! 1\nnone")
    assert step == Step("get pods", "x", 1, ["none"])
