"""What all processes share: the data model, its rules, the configuration, and access to the operating system."""
