"""The container agent: watches Docker or Podman and keeps the registry up to date."""
