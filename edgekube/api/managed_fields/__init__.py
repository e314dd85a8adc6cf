"""Field ownership tracking and server-side apply (KEP-555, sigs.k8s.io/structured-merge-diff).

`field_schema` describes which parts of an object can be owned separately. `compare` uses it to turn objects
into sets of field paths (`field_sets`), and `merge` uses it to apply a configuration. `entries` combines
these steps into the new `metadata.managedFields`, so read it first. `versioned_entries` does the same for
kinds with several API versions.
"""
