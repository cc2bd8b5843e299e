"""The endpoints of a service in Envoy's form (EDS), for both REST and xDS.

:mod:`.resources` says which endpoints a resource name stands for, and :mod:`.assignment` keeps their encoding current.
It arranges them in :mod:`.groups`, with :mod:`.priority_layout` or, under a selection policy, :mod:`.policy_layout`.
"""
