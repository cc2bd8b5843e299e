"""State shared by the OCI hook, the CNI plugin and the hook agent (``discovery attend``)."""
