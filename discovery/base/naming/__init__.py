"""Names of sites, zones and static records, as DNS, the configuration and the store all use them. No I/O."""
