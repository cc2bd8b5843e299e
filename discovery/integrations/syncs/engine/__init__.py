"""The engine of every sync. It knows no particular source.

- The loop: :mod:`.runner` starts the :mod:`.reconciler` and any further :mod:`.tasks`. The reconciler takes a service
  from the :mod:`.work_queue`, and has the :mod:`.writer` send the differences. :mod:`.telemetry` reports on it.
- Decisions, without I/O: :mod:`.model` has the states and :mod:`.plan` the writes. :mod:`.trust` decides whether the
  cache suffices, and :mod:`.takeover` whether a registration replaces a mirrored instance.
- The source: :mod:`.adapter` is what a new one implements, and :mod:`.source` what the reconciler uses.
  :mod:`.adapter_source` joins them, with the cached :mod:`.records` and the :mod:`.history` of takeovers.
- The registry: :mod:`.registry` sends the requests, and :mod:`.observer` follows other writers. Replicas cooperate
  through their :mod:`.leases` and the :mod:`.source_status`.
"""
