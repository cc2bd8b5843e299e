"""The OCI hook, the CNI plugin and their attendant (``discovery attend``), for runtimes without an engine."""
