"""Compiles CEL expressions and evaluates them within a cost limit.

The CEL library is loaded when the first expression is compiled.
"""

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
from edgekube.api.cel.rewrite import CHARGE_FUNCTION, MATCHES, RESERVED_PREFIX, rewrite
from edgekube.api.cel.undeclared_variables import free_variables
from edgekube.lib.errors import EdgekubeError

LONG_EXPRESSION_LENGTH = 1024
"""Expressions with more characters than this use a separate, smaller cache."""
STANDARD_FUNCTIONS = frozenset(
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
        # The functions of Kubernetes' authorizer. The caller supplies them if it has an authorizer.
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
"""The names of CEL's built-in functions, and of those that callers supply for some expressions."""
Functions = Mapping[str, Callable[..., Any]]
MAX_LOOP_ITERATIONS = 500_000
"""The default number of loop iterations that all expressions of one request may use together.

Kubernetes counts the cost of operations instead. This limit and `CPU_SECONDS` allow about as much work.
"""
CPU_SECONDS = 1.0
"""The default CPU time that one expression may use, in seconds."""
CLOCK_STEPS = 8
"""The CPU clock is read once per this many loop iterations and function calls."""
PATTERN_FUNCTIONS: Functions = {MATCHES: matches, **{name: FUNCTIONS[name] for name in ("find", "findAll")}}
"""The functions that take a string and a pattern. Their cost grows with the length of both."""
EXTRA_FUNCTIONS = frozenset({CHARGE_FUNCTION, *PATTERN_FUNCTIONS, *FUNCTIONS})
EVALUATION_ERRORS = (ValueError, TypeError, RuntimeError, ArithmeticError, LookupError, AttributeError)
MATCHING_WORK_PER_STEP = 100
"""The amount of `matching_work` that costs as much as one loop iteration."""
BUDGET_EXCEEDED = (
    "validation failed due to running out of cost budget, no further validation rules will be run"
)


class CelError(EdgekubeError):
    """A CEL expression cannot be compiled or evaluated."""


class CostExceeded(CelError):
    """A CEL expression exceeded a cost limit.

    There is one limit for each expression, and another for all expressions that are evaluated for one object.
    """


class Budget:
    """A cost limit that several CEL expressions share.

    The CEL library cannot be interrupted. Instead, every loop iteration calls `charge`, which aborts the
    expression when the budget is used up. A regular expression search is charged in proportion to its
    worst-case running time.

    Attributes:
        iterations: The number of loop iterations that remain for all expressions together.
        seconds: The CPU time that each expression may use.
        spent: Whether the current expression has exceeded the budget.
    """

    __slots__ = ("_clock_steps", "_deadline", "_steps", "iterations", "seconds", "spent")

    def __init__(
        self,
        iterations: int = MAX_LOOP_ITERATIONS,
        *,
        seconds: float = CPU_SECONDS,
        clock_steps: int = CLOCK_STEPS,
    ) -> None:
        self.iterations = iterations
        self.seconds = seconds
        self._clock_steps = clock_steps
        self.spent = False
        self._deadline = 0.0
        self._steps = 0

    def begin(self) -> None:
        """Prepare this CEL cost budget for the evaluation of one expression.

        Raises:
            CostExceeded: The budget is already used up.
        """
        if self.iterations <= 0:
            raise CostExceeded(BUDGET_EXCEEDED)
        self.iterations -= 1
        self.spent = False
        self._deadline = 0.0
        self._steps = 0

    def charge(self, iterations: int = 1) -> bool:
        """Subtract loop iterations from this CEL cost budget.

        The result is always True, so that a CEL expression can use the call as a condition.

        Raises:
            ValueError: The budget is used up. The exception aborts the running expression.
        """
        self.iterations -= iterations
        self._steps += 1
        if not self._steps % self._clock_steps:
            now = time.thread_time()
            if not self._deadline:
                self._deadline = now + self.seconds
            elif now > self._deadline:
                self.iterations = 0
        if self.iterations <= 0:
            self.spent = True
            raise ValueError(COST_EXCEEDED)
        return True

    def metered_function(self, name: str) -> Callable[..., Any]:
        """Return the named CEL function, wrapped so that its calls count against this cost budget.

        The budget limits CPU time and loop iterations. The wrapper checks the CPU time periodically, not on
        every call. A call to a regular expression function is also charged as loop iterations, in proportion
        to the string length times the pattern size.
        """
        if name == CHARGE_FUNCTION:
            return lambda: self.charge()  # noqa: PLW0108 - an expression must not set the amount
        function = PATTERN_FUNCTIONS.get(name) or FUNCTIONS[name]

        def metered(*arguments: Any) -> Any:
            self.charge(
                1 + matching_work(*arguments[:2]) // MATCHING_WORK_PER_STEP
                if name in PATTERN_FUNCTIONS
                else 0
            )
            return function(*arguments)

        return metered


@dataclass(frozen=True, slots=True)
class Program:
    """A compiled CEL expression."""

    text: str
    variables: frozenset[str]
    """The variables that the expression requires from its caller."""
    _compiled: Any
    _calls: frozenset[str] = frozenset()
    """The helper functions that the expression calls, from `EXTRA_FUNCTIONS`."""

    def evaluate(
        self,
        variables: Mapping[str, Any],
        functions: Functions | None = None,
        *,
        budget: Budget | None = None,
    ) -> Any:
        """Evaluate the expression and return its value.

        Args:
            variables: The value of each variable, by name.
            functions: Additional functions that the expression may call, by name.
            budget: The cost limit to charge. None means a new default budget.

        Raises:
            CostExceeded: The expression exceeds the budget.
            CelError: The evaluation fails for another reason.
        """
        budget = budget or Budget()
        budget.begin()
        try:
            context = engine().Context(variables=dict(variables))
        except (ValueError, OverflowError) as error:
            # JSON allows numbers of more than 64 bits, but CEL does not.
            raise CelError(str(error)) from error
        for name in self._calls:
            context.add_function(name, budget.metered_function(name))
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
        """Run the compiled CEL expression and return its value.

        If an expression that uses `all` or `exists` fails, it runs again in a form in which these macros
        continue after an error in one item.
        """
        try:
            return self._compiled.execute(context)
        except EVALUATION_ERRORS:
            if (
                not budget.spent
                and CHARGE_FUNCTION in self._calls
                and any(name in self.text for name in UNDECIDED)
            ):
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
        """Evaluate a Boolean expression. The arguments are the same as for `evaluate`.

        Raises:
            CelError: The evaluation fails, or the result is not a bool.
        """
        value = self.evaluate(variables, functions, budget=budget)
        if not isinstance(value, bool):
            raise CelError(f"expression must evaluate to a bool, but got {type(value).__name__}")
        return value


def compile_with(text: str, known: Collection[str]) -> Program:
    """Compile an expression that may use only the variables in `known`.

    Raises:
        CelError: The expression is invalid, or uses a variable that is not in `known`.
    """
    program = compile_expression(text)
    _reject_undeclared(program.variables.difference(known))
    return program


def compile_expression(text: str) -> Program:
    """Compile a CEL expression, or return the cached result of compiling the same text.

    Raises:
        CelError: The expression is invalid. For a syntax error, the message shows the position.
    """
    return _compile_long(text) if len(text) > LONG_EXPRESSION_LENGTH else _compile_short(text)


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
    # The parser has already recognized operators and namespaced functions. Their names are not identifiers.
    if node.kind not in {"call", "method"} or not node.name.isidentifier() or node.name in STANDARD_FUNCTIONS:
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
