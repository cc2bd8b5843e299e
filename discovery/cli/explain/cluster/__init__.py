"""The diagnosis of a whole cluster, which ``discovery status`` prints."""
