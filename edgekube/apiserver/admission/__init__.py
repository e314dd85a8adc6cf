"""Admission plugins, which modify or reject API requests before an object is stored.

After authentication and authorization, the API server passes each write through the plugins as an
`Attributes` object. A plugin selects requests with its `verbs` and `resources`. Its `admit` method may modify
the object, and its `validate` method may only reject it. The `readmit` method runs again after a webhook or
policy has changed the object.

Most modules implement a Kubernetes plugin of the same name. The subpackages hold the larger ones: `webhook`,
`policy` (CEL), `podsecurity` and `quota`.

Read `edgekube.apiserver.base.admission` first for the interface, then `lifecycle` for a simple plugin.
"""
