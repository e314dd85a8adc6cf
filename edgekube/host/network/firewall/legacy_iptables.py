"""Reads and changes the `filter` table of legacy iptables, which nftables cannot see.

The kernel's interface for these tables is not suitable for other programs, so this module runs iptables(8).
"""

import asyncio
import shlex
import shutil
import struct
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_network
from pathlib import Path

from edgekube.host.network.base import NetworkError, Transport
from edgekube.host.network.foreign_rules import (
    ACCEPT_ARGUMENTS,
    BUILT_IN_CHAINS,
    OWN_COMMENT,
    Chain,
    Field,
    Hook,
    Match,
    Rule,
    RuleChange,
    Verdict,
    match_mark,
)
from edgekube.lib.process.programs import run_program

_LOCK_TIMEOUT_SECONDS = 5
_VERDICTS = {"ACCEPT": Verdict.ACCEPT, "DROP": Verdict.DROP, "REJECT": Verdict.DROP, "RETURN": Verdict.RETURN}
_QUEUES = frozenset({"NFQUEUE", "QUEUE"})
_STATES = {"INVALID": 1, "ESTABLISHED": 2, "RELATED": 4, "NEW": 8}


async def read(family: str) -> list[Chain]:
    """Return the chains of the family `ip` or `ip6`, or none if the table or the program is missing."""
    if not await asyncio.to_thread(_is_in_use, family):
        return []
    return parse(await _run(family, "-S"), family)


async def apply(change: RuleChange) -> None:
    """Insert or delete edgekube's rule."""
    chain = change.chain
    if change.delete:
        action = ["-D", chain.name]
    else:
        action = ["-I", chain.name, str(change.handle)] if change.handle else ["-A", chain.name]
    await _run(chain.family, *action, *ACCEPT_ARGUMENTS, "-m", "comment", "--comment", OWN_COMMENT)


def _is_in_use(family: str) -> bool:
    # Running the program to find out would load the kernel module and create the table.
    names = Path(f"/proc/thread-self/net/{family}_tables_names")
    return names.exists() and "filter" in names.read_text().split() and bool(shutil.which(_program(family)))


def _program(family: str) -> str:
    return f"{family}tables-legacy"


async def _run(family: str, *arguments: str) -> str:
    result = await run_program(_program(family), "-w", str(_LOCK_TIMEOUT_SECONDS), *arguments)
    if result.exit_code:
        raise NetworkError(f"{_program(family)} failed: {result.stderr.decode(errors='replace').strip()}")
    return result.stdout.decode(errors="replace")


def parse(listing: str, family: str) -> list[Chain]:
    """Convert the output of `iptables -S`. The handle of a rule is its number in the chain."""
    policies: dict[str, str] = {}
    lines: dict[str, list[list[str]]] = {}
    for line in listing.splitlines():
        try:
            command, name, *words = shlex.split(line)
        except ValueError:
            # A comment can contain a line break. The rule is unknown, but it counts for the numbering.
            command, name, *words = (*line.split(), "", "")[:2]
        if command == "-A":
            lines.setdefault(name, []).append(words)
        elif command in {"-P", "-N"}:
            policies[name] = "".join(words)
    chains = []
    for name, policy in policies.items():
        rules = (
            _rule(words, list(policies))._replace(handle=number)
            for number, words in enumerate(lines.get(name, ()), start=1)
        )
        chain = Chain(
            family=family,
            table="filter",
            name=name,
            hook=BUILT_IN_CHAINS.get(name, Hook.NONE),
            drops=policy == "DROP",
            rules=tuple(rule for rule in rules if rule.verdict is not Verdict.NONE),
            legacy=True,
        )
        chains.append(chain)
    return chains


def _rule(words: Sequence[str], chains: Sequence[str]) -> Rule:
    matches: list[Match] = []
    comment = ""
    equal = True
    remaining = iter(words)
    for option in remaining:
        if option == "!":
            equal = False
            continue
        value = next(remaining, "")
        if option in {"-j", "-g"}:
            if value in chains:
                return Rule(tuple(matches), Verdict.JUMP if option == "-j" else Verdict.GOTO, value)
            verdict = Verdict.ACCEPT if value in _QUEUES else _VERDICTS.get(value, Verdict.NONE)
            return Rule(tuple(matches), verdict, comment=comment)
        if option == "--comment":
            comment = value
        elif option != "-m":
            match = _match(option, value)
            if match.field is None:
                # An unknown option can have any number of values, so only the target can still be read.
                start = next((at for at, word in enumerate(words) if word in {"-j", "-g"}), len(words))
                return _rule(words[start:], chains)._replace(matches=(*matches, match))
            matches.append(match._replace(equal=match.equal is equal))
        equal = True
    return Rule((), Verdict.NONE)


def _match(option: str, value: str) -> Match:
    with suppress(KeyError, ValueError):
        if option in {"-i", "-o"}:
            name = value[:-1].encode() if value.endswith("+") else value.encode() + b"\0"
            return Match(Field.IN if option == "-i" else Field.OUT, name)
        if option in {"-s", "-d"}:
            network = ip_network(value)
            field = Field.SOURCE if option == "-s" else Field.DESTINATION
            return Match(field, network.network_address.packed, network.netmask.packed)
        if option in {"-p", "--dport"}:
            return (
                Match(Field.PROTOCOL, bytes([1 if value == "icmp" else Transport[value.upper()].value]))
                if option == "-p"
                else Match(Field.PORT, int(value).to_bytes(2, "big"))
            )
        if option in {"--ctstate", "--state"}:
            states = sum(_STATES[state] for state in value.split(","))
            return Match(Field.STATE, bytes(4), struct.pack("=I", states), equal=False)
        if option == "--mark":
            mark, _, mask = value.partition("/")
            return match_mark(int(mark, 0), int(mask or "0xffffffff", 0))
    return Match()
