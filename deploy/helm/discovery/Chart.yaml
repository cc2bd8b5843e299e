apiVersion: v2
name: discovery
description: Service discovery over HTTP and DNS, replicated with Raft
type: application
version: 0.13.0
appVersion: 0.13.0
kubeVersion: ">=1.30.0-0"
keywords: [service-discovery, dns, raft]
annotations:
  licenses: Apache-2.0
