apiVersion: v2
name: shop
version: 1.0.0
appVersion: "1"
description: A web shop with hooks, its own account, an Ingress, an autoscaler and a disruption budget
