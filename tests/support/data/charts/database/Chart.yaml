apiVersion: v2
name: database
version: 1.0.0
kubeVersion: ">=1.30.0-0"
description: A database in a StatefulSet, with a Secret that is preserved and a final hook
