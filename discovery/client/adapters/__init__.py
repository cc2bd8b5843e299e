"""Call services by name with other HTTP libraries. Each module translates between one and :mod:`..balancer`."""
