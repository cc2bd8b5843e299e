"""State shared by the OCI hook, the CNI plugin and their background process."""
