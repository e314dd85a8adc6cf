"""Validates the kinds that manage pods, such as Deployments, StatefulSets and Jobs.

The package also covers HorizontalPodAutoscalers and PodDisruptionBudgets. Read `workload` first. It has the
shared checks for selectors and pod templates, which the modules for individual kinds call.
"""
