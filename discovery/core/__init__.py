"""Rules shared by all components: input validation, access control, feature levels and Consul names."""
