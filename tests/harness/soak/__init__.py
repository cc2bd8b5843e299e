"""The soak test: a cluster under steady churn must level off in memory, descriptors and disk use."""
