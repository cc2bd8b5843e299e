"""State shared by the OCI hook, the CNI plugin and the attendant (``discovery attend``)."""
