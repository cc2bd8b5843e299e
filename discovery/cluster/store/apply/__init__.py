"""The handlers that apply each command to the state.

Failure and event texts in this package are replicated state and must not change. To improve what users read, see
:mod:`discovery.cluster.store.failure_text`.
"""
