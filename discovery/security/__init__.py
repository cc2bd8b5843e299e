"""Certificates, TLS contexts, API tokens and TSIG key files."""
