"""The disruption controller, which computes how many evictions each PodDisruptionBudget allows.

`controller` finds a budget's pods, `expected_scale` looks up how many replicas their workloads should have,
and `plan` computes the status. Start with `plan`.
"""
