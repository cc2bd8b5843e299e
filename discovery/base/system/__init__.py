"""Logging, files and Linux process facilities."""
