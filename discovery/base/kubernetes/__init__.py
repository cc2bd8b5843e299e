"""Requests to a Kubernetes API server, for the Helm chart's containers and for the syncs.

:mod:`.kubeconfig` finds the server, :mod:`.credentials` proves who calls it, and :mod:`.transport` sends the requests.
"""
