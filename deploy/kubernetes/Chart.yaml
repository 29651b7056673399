apiVersion: v2
name: trunkline
description: One datacenter of a Trunkline cluster
type: application
version: 0.1.0
appVersion: 0.1.0
# The Services select pods by the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
