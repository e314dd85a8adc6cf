---
argument_specs:
  main:
    short_description: Remove edgekube from a host, with its pods and all data
    options:
      reset_packages:
        description: Also purge the edgekube package and the dependencies that nothing else needs.
        type: bool
        default: true
