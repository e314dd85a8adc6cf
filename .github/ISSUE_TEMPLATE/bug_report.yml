name: Bug report
description: Report something that does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Do not report security vulnerabilities here. SECURITY.md explains how to report them privately.
        Remove tokens, keys and passwords from everything that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: List the commands, and include the smallest manifest that shows the problem.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: Paste the output of `edgekube version`, or name the commit.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Name the hardware, the operating system, and the number of servers and nodes.
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Support bundle
      description: >-
        Run `sudo edgekube status --support-bundle support.txt` on the affected machine, or without `sudo` on your
        laptop. Read the file, and drag it into this field. For a problem with a board, also attach the file that
        `make hw-test` writes.
