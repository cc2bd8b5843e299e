"""Conversion of container labels and addresses to registrations. No I/O."""
