"""What the reader makes of hosts and zone files that have changed."""

import pytest

from discovery.config.schema import Config, Dns
from discovery.core import static_records
from discovery.supervisor import config_reader
from discovery.system import file_changes


@pytest.fixture
def reread(tmp_path):
    """Return a function that writes the files, lets them settle, and reads them."""
    hosts, zone = tmp_path / "hosts", tmp_path / "zone"
    config = Config(dns=Dns(hosts_files=(str(hosts),), zone_files=(f"cluster.local={zone}",)))

    def reread(hosts_text=b"10.0.0.1 a", zone_text="b TXT b", meanwhile=lambda: None):
        hosts.write_bytes(hosts_text)
        zone.write_text(zone_text)
        settled = file_changes.versions([hosts, zone])
        meanwhile()
        return config_reader._reread(config, config_reader.Reread(tuple(settled), file_changes.digest(settled)))

    return reread


def test_valid_files_give_records_and_warnings(reread):
    reading = reread(b"---\n0.0.0.0 a")
    assert set(static_records.decode(reading.static_records).names) == {"a", "b.cluster.local"}
    assert (reading.change.applied, len(reading.warnings)) == ((), 1)


def test_file_that_changes_after_it_has_settled_is_not_used(reread, tmp_path):
    reading = reread(meanwhile=lambda: (tmp_path / "hosts").write_text(""))
    assert reading == config_reader.Reading(is_outdated=True)


def test_hosts_file_without_any_address_is_not_used(reread):
    reading = reread(b"<html>\n502 Bad Gateway \xff\n")
    assert (reading.change, reading.error.partition(": ")[2]) == (None, "no line starts with an IP address")
    assert reread(b"# no hosts today\n").change is not None


def test_missing_include_is_watched(reread, tmp_path):
    reading = reread(zone_text="$INCLUDE later")
    assert reading.change is None
    assert reading.versions[bytes(tmp_path / "later")] is None
