"""The one module that a running process of the previous release imports late, under its old name.

Its container process loads this when the daemon restarts, as in the upgrade after pip has replaced the files. Delete it
when the floor next rises.
"""

from discovery.base.system.dns_probe import ask as ask
