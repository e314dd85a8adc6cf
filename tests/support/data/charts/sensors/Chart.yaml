apiVersion: v2
name: sensors
version: 1.0.0
description: An operator with its CustomResourceDefinition, cluster-wide roles and one of its resources
