"""The identities of services: who gets a certificate, and the record of the requests."""
