"""The container tracker: watches Docker or Podman and keeps the registry up to date."""
