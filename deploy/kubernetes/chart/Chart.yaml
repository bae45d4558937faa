apiVersion: v2
name: clustermesh
description: Connects this Kubernetes cluster with others, and with machines outside
type: application
version: 0.3.0
appVersion: 0.3.0
kubeVersion: ">=1.32.0-0"
