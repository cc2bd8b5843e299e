"""A five-host deployment of discovery or of real Consul, for programs that were written for Consul."""
