"""CEL (Common Expression Language) with Kubernetes' extensions (Kubernetes docs, "CEL in Kubernetes").

`parser` turns an expression into a syntax tree. The static checks read that tree: `type_checker`,
`undeclared_variables`, and `cost` for validation rules. They only give early feedback. The protection comes
from `evaluator`, which runs the same tree and charges all time and memory to a work budget. `program`
connects these steps, so read it first.
"""

from edgekube.api.cel.program import CostExceeded, Program, compile_expression, compile_with
from edgekube.api.cel.validation_rules import check_rules, compiled_rules
from edgekube.api.cel.values import CelError

__all__ = [
    "CelError",
    "CostExceeded",
    "Program",
    "check_rules",
    "compile_expression",
    "compile_with",
    "compiled_rules",
]
