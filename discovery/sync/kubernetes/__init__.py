"""Sync Kubernetes Services into the registry, so that clients outside the Kubernetes cluster can resolve them.

lightkube provides request paths, pagination and watch events. This package adds what a long-running process needs:
relisting, deadlines, size limits, credential plugins and kubeconfig merging. It requests generic resources, because one
invalid object would fail a whole page of typed ones.
"""
