"""The DNS wire format: names, messages, EDNS, cookies and TSIG."""
