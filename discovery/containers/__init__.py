"""Registration of containers as service instances, based on their labels or annotations.

:mod:`.tracker` is ``discovery track``, which watches Docker and Podman. :mod:`.hooks` supports the OCI hook, the CNI
plugin and the attendant (``discovery attend``).

The tracker uses engine events only to decide which container to inspect. The inspection is the source of truth, and the
kernel reports when the process exits. Lost, late or incorrect events therefore only cause a delay.
"""
