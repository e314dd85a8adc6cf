"""Compiled CEL programs and their cost limits. The CEL library is loaded with the first expression."""

import re
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from edgekube.api.cel.engine import engine
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.cel.parser import MAX_LENGTH, CelSyntaxError, Node, parse
from edgekube.api.cel.quantifiers import UNDECIDED, lenient_functions
from edgekube.api.cel.regex_match import COST_EXCEEDED, matches, matching_work
from edgekube.api.cel.rewrite import MATCHES, RESERVED_PREFIX, TURN, rewrite
from edgekube.api.cel.undeclared_variables import free_variables
from edgekube.lib.errors import EdgekubeError

LONG_EXPRESSION = 1024
"""Characters from which on fewer programs are kept."""
STANDARD = frozenset(
    {
        "size",
        "startsWith",
        "endsWith",
        "contains",
        "matches",
        "int",
        "uint",
        "double",
        "string",
        "bytes",
        "bool",
        "type",
        "dyn",
        "duration",
        "timestamp",
        "getFullYear",
        "getMonth",
        "getDate",
        "getDayOfMonth",
        "getDayOfWeek",
        "getDayOfYear",
        "getHours",
        "getMinutes",
        "getSeconds",
        "getMilliseconds",
        "optional",
        "of",
        "none",
        "ofNonZeroValue",
        "hasValue",
        "value",
        "orValue",
        "or",
        "all",
        "exists",
        "exists_one",
        "map",
        "filter",
        "has",
        "optional.of",
        "optional.none",
        "optional.ofNonZeroValue",
        # Kubernetes' authorizer, given with the variables where there is one.
        "group",
        "resource",
        "subresource",
        "namespace",
        "name",
        "path",
        "serviceAccount",
        "check",
        "allowed",
        "reason",
        "errored",
        "error",
        "fieldSelector",
        "labelSelector",
    }
)
"""Functions of CEL itself and those that some expressions are given besides."""
Functions = Mapping[str, Callable[..., Any]]
LOOP_TURNS = 500_000
CPU_SECONDS = 1.0
"""What the expressions of one request may do (Kubernetes counts costs of operations; these are about as much)."""
CLOCK_STEPS = 8
"""Every so many turns and calls of an expression the clock is read."""
PATTERN_FUNCTIONS: Functions = {MATCHES: matches, **{name: FUNCTIONS[name] for name in ("find", "findAll")}}
"""Functions of a text and a pattern, which cost more the longer both are."""
EXTRA_FUNCTIONS = frozenset({TURN, *PATTERN_FUNCTIONS, *FUNCTIONS})
EVALUATION_ERRORS = (ValueError, TypeError, RuntimeError, ArithmeticError, LookupError, AttributeError)
MATCHING_WORK_PER_STEP = 100
"""How much `matching_work` of a pattern is worth a turn."""
BUDGET_EXCEEDED = (
    "validation failed due to running out of cost budget, no further validation rules will be run"
)


class CelError(EdgekubeError):
    """An expression that cannot be compiled or evaluated."""


class CostExceeded(CelError):
    """An expression that exceeds its cost limit, or that of all expressions of one object."""


class Budget:
    """
    The cost limit of expressions: `turns` of all loops together, and `seconds` of CPU time each.

    The library cannot be interrupted, but what a loop does in each turn can end it. Looking for a pattern
    counts as many turns as it may take long.
    """

    __slots__ = ("_clock_steps", "_deadline", "_steps", "seconds", "spent", "turns")

    def __init__(
        self, turns: int = LOOP_TURNS, *, seconds: float = CPU_SECONDS, clock_steps: int = CLOCK_STEPS
    ) -> None:
        self.turns = turns
        self.seconds = seconds
        self._clock_steps = clock_steps
        self.spent = False
        self._deadline = 0.0
        self._steps = 0

    def begin(self) -> None:
        """Begin one expression; raises CostExceeded when nothing is left."""
        if self.turns <= 0:
            raise CostExceeded(BUDGET_EXCEEDED)
        self.turns -= 1
        self.spent = False
        self._deadline = 0.0
        self._steps = 0

    def turn(self, turns: int = 1) -> bool:
        """Take turns; raises ValueError, which ends the expression."""
        self.turns -= turns
        self._steps += 1
        if not self._steps % self._clock_steps:
            now = time.thread_time()
            if not self._deadline:
                self._deadline = now + self.seconds
            elif now > self._deadline:
                self.turns = 0
        if self.turns <= 0:
            self.spent = True
            raise ValueError(COST_EXCEEDED)
        return True

    def paid(self, name: str) -> Callable[..., Any]:
        """Return a function by its name. All keep to the time; one of a text and a pattern takes turns, too."""
        if name == TURN:
            return lambda: self.turn()  # noqa: PLW0108 - an expression must not name the number
        function = PATTERN_FUNCTIONS.get(name) or FUNCTIONS[name]

        def paid(*arguments: Any) -> Any:
            self.turn(
                1 + matching_work(*arguments[:2]) // MATCHING_WORK_PER_STEP
                if name in PATTERN_FUNCTIONS
                else 0
            )
            return function(*arguments)

        return paid


@dataclass(frozen=True, slots=True)
class Program:
    """A compiled expression."""

    text: str
    variables: frozenset[str]
    """The variables that the expression requires from its caller."""
    _compiled: Any
    _calls: frozenset[str] = frozenset()
    """What it calls of FUNCTIONS and of that which takes turns."""

    def evaluate(
        self,
        variables: Mapping[str, Any],
        functions: Functions | None = None,
        *,
        budget: Budget | None = None,
    ) -> Any:
        """Return the value; raises CelError, and CostExceeded when it takes more than `budget`."""
        budget = budget or Budget()
        budget.begin()
        try:
            context = engine().Context(variables=dict(variables))
        except (ValueError, OverflowError) as error:
            # Numbers of more than 64 bits, which JSON may have and CEL has not.
            raise CelError(str(error)) from error
        for name in self._calls:
            context.add_function(name, budget.paid(name))
        for name, function in (functions or {}).items():
            context.add_function(name, function)
        try:
            value = self._execute(context, budget)
        except EVALUATION_ERRORS as error:
            if budget.spent:
                raise CostExceeded(COST_EXCEEDED) from error
            missing = isinstance(error, KeyError) and error.args
            raise CelError(f"no such key: {error.args[0]}" if missing else str(error)) from error
        if budget.spent:
            raise CostExceeded(COST_EXCEEDED)
        return value

    def _execute(self, context: Any, budget: Budget) -> Any:
        try:
            return self._compiled.execute(context)
        except EVALUATION_ERRORS:
            if not budget.spent and TURN in self._calls and any(name in self.text for name in UNDECIDED):
                for name, function in lenient_functions().items():
                    context.add_function(name, function)
                with suppress(*EVALUATION_ERRORS):
                    return _compile_lenient(self.text).execute(context)
            raise

    def holds(
        self,
        variables: Mapping[str, Any],
        functions: Functions | None = None,
        *,
        budget: Budget | None = None,
    ) -> bool:
        """Return the value, which must be a bool; raises CelError."""
        value = self.evaluate(variables, functions, budget=budget)
        if not isinstance(value, bool):
            raise CelError(f"expression must evaluate to a bool, and not to {type(value).__name__}")
        return value


def compile_with(text: str, known: Collection[str]) -> Program:
    """Compile an expression that is given no variables but these; raises CelError."""
    program = compile_expression(text)
    _reject_undeclared(program.variables.difference(known))
    return program


def compile_expression(text: str) -> Program:
    """Compile; raises CelError with the place of the mistake."""
    return _compile_long(text) if len(text) > LONG_EXPRESSION else _compile_short(text)


def _compile(text: str) -> Program:
    if not text.strip():
        raise CelError("expression is empty")
    try:
        tree = parse(text)
    except CelSyntaxError as error:
        raise CelError(f"compilation failed: {error}") from error
    variables = frozenset(free_variables(tree))
    _reject_undeclared([name for name in variables if name.startswith(RESERVED_PREFIX)])
    _reject_undeclared([node.name for node in tree.walk() if _calls_unknown_function(node)])
    try:
        compiled = engine().compile(rewrite(tree))
    except (ValueError, TypeError, RuntimeError) as error:
        # The library rejects invalid literals, for example. Its positions refer to the translated text.
        reason = re.search(r"ERROR: <input>:\d+:\d+: (.*)", str(error))
        raise CelError(f"compilation failed: {(reason[1] if reason else str(error))[:MAX_LENGTH]}") from error
    return Program(text, variables, compiled, EXTRA_FUNCTIONS.intersection(compiled.functions()))


def _calls_unknown_function(node: Node) -> bool:
    # The parser has already recognized operators and namespaced functions, whose names are no identifiers.
    if node.kind not in {"call", "method"} or not node.name.isidentifier() or node.name in STANDARD:
        return False
    # Only the translation may call the entries of FUNCTIONS that have an underscore in their names.
    return "_" in node.name or node.name not in FUNCTIONS


def _reject_undeclared(names: Collection[str]) -> None:
    if names:
        raise CelError(f"compilation failed: undeclared reference to '{min(names)}' (in container '')")


@lru_cache(maxsize=64)
def _compile_lenient(text: str) -> Any:
    return engine().compile(rewrite(parse(text), lenient=True))


_compile_short = lru_cache(maxsize=512)(_compile)
_compile_long = lru_cache(maxsize=64)(_compile)
