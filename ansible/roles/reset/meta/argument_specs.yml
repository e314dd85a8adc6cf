---
argument_specs:
  main:
    short_description: Remove edgekube from a host, with its pods and all data
    options:
      reset_packages:
        description: Also purge the package, and those that only it needed.
        type: bool
        default: true
