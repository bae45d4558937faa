//go:build tools

// Package conformance pins Kubernetes' own tests, what runs in their pods, and Helm, which installs the chart for them.
package conformance

import (
	_ "helm.sh/helm/v3/cmd/helm"
	_ "k8s.io/kubernetes/test/e2e"
	_ "k8s.io/kubernetes/test/images/agnhost"
	_ "k8s.io/kubernetes/test/images/regression-issue-74839"
)
