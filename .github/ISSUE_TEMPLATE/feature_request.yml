name: Feature request
description: Suggest a new feature or an improvement.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What problem do you want to solve?
      description: Describe your use case, including the hardware and the network if they matter.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: What should edgekube do?
      description: If Kubernetes or k3s has this feature, link to its documentation.
    validations:
      required: true
  - type: textarea
    id: alternatives
    attributes:
      label: Which alternatives or workarounds have you tried?
