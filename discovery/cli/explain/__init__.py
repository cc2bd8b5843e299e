"""``discovery explain``: collect facts from a server and from this host, then diagnose and print them."""
