"""Resolution of a name and type to records of the zone."""
