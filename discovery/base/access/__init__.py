"""Who may do what: permissions, tokens, trusted CAs and the callers of a service. No I/O."""
