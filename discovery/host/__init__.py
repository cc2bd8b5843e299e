"""What a host does for its services: it keeps them registered, checks them, and watches the other hosts."""
