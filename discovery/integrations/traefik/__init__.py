"""The catalog from which Traefik reads the labels of the containers on all hosts."""
