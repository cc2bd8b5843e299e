"""Static DNS records for tests, loaded from text as the supervisor loads them from files."""

import tempfile
from collections.abc import Sequence
from pathlib import Path

from discovery.base.config import static_names
from discovery.base.config.schema import Config, Dns
from discovery.base.naming import static_records
from discovery.base.naming.static_records import StaticRecords


def load_static(
    *zone_files: str, hosts: str = "", extra: Sequence[str] = (), forward: Sequence[str] = ()
) -> StaticRecords:
    """Return the records of some zone files and a hosts file. Raises InvalidFile."""
    with tempfile.TemporaryDirectory() as folder:
        paths = [str(Path(folder, f"file{number}")) for number in range(len(zone_files) + 1)]
        for path, text in zip(paths, (hosts, *zone_files), strict=True):
            Path(path).write_text(text)
        dns = Dns(
            extra_zones=tuple(extra), forward=tuple(forward), hosts_files=(paths[0],), zone_files=tuple(paths[1:])
        )
        return static_records.decode(static_names.load(Config(dns=dns)).snapshot)
