"""The HorizontalPodAutoscaler controller, like Kubernetes' pkg/controller/podautoscaler.

`metrics_client` fetches each metric, and `replica_calculator` converts it to a replica count. `plan` takes
the highest count and limits it with the rules in `behavior`. Start with `controller`, which runs these steps
and scales the target.
"""
