"""Registration of containers as service instances, based on their labels or annotations.

:mod:`.tracker` is ``discovery track``, which watches Docker and Podman. :mod:`.network` lets containers on
different hosts call each other.

The tracker uses engine events only to decide which container to inspect. The inspection is the source of truth, and the
kernel reports when the process exits. Lost, late or incorrect events therefore only cause a delay.
"""
