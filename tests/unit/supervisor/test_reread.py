"""What the reader makes of hosts and zone files that have changed."""

import pytest

from discovery.base import limits
from discovery.base.config import static_names
from discovery.base.config.schema import Config, Dns
from discovery.base.naming import static_records
from discovery.base.system import file_changes
from discovery.supervisor import config_reader, read_config

SOA = "$ORIGIN {}.\n@ SOA ns admin 1 2 3 4 5\n"
LAB, TEST = SOA.format("lab.example"), SOA.format("test.example")


class Files:
    """The files of a running daemon. Those whose names start with ``hosts`` are hosts files."""

    def __init__(self, folder, **texts):
        self.folder = folder
        self._write(texts)
        hosts = tuple(str(folder / name) for name in texts if name.startswith("hosts"))
        zones = tuple(f"cluster.local={folder / name}" for name in texts if not name.startswith("hosts"))
        self._config = Config(dns=Dns(hosts_files=hosts, zone_files=zones))
        self._last = static_names.load(self._config)

    def _write(self, texts):
        for name, text in texts.items():
            if text is None:
                (self.folder / name).unlink()
            else:
                (self.folder / name).write_text(text, errors="surrogateescape")

    def reread(self, meanwhile=lambda: None, **texts):
        """Write files, let them settle, and read them."""
        self._write(texts)
        settled = file_changes.versions(self._last.versions)
        meanwhile()
        request = config_reader.Reread(tuple(settled), file_changes.digest(settled), self._last.contents)
        self._last = read_config._reread(self._config, request)
        return self._last

    def change(self, **texts):
        """Return the last byte of each name's address, and the names of the files that keep their content."""
        reading = self.reread(**texts)
        names = static_records.decode(reading.static_records).names
        found = {name.partition(".")[0]: sets[1].data[0][-1] for name, sets in names.items() if 1 in sets}
        assert all(error.startswith(path) for path, error in reading.kept)
        return found, sorted(path.rpartition("/")[2] for path, _ in reading.kept)


def test_valid_files_give_records_and_warnings(tmp_path):
    reading = Files(tmp_path, hosts="", zone="b TXT b").reread(hosts="---\n0.0.0.0 a")
    assert set(static_records.decode(reading.static_records).names) == {"a", "b.cluster.local"}
    assert (reading.change.applied, len(reading.warnings), reading.kept) == ((), 1, ())


def test_file_that_changes_after_it_has_settled_is_not_used(tmp_path):
    reading = Files(tmp_path, hosts="10.0.0.1 a").reread(meanwhile=lambda: (tmp_path / "hosts").write_text(""))
    assert reading == config_reader.Reading(is_outdated=True)


def test_hosts_file_without_any_address_is_not_used(tmp_path):
    files = Files(tmp_path, hosts="10.0.0.1 a # caf\udce9", zone="b A 10.0.0.1")
    assert files.change(hosts="<html>\n502 Bad Gateway \udcff\n", zone="b A 10.0.0.2") == ({"a": 1, "b": 2}, ["hosts"])
    assert files.reread().kept[0][1].endswith("hosts: no line starts with an IP address")
    assert files.change(hosts="# no hosts today\n") == ({"b": 2}, [])


def test_missing_include_is_watched(tmp_path):
    reading = Files(tmp_path, zone="").reread(zone="$INCLUDE later")
    assert len(reading.kept) == 1
    assert reading.versions[bytes(tmp_path / "later")] is None


@pytest.mark.parametrize(
    "broken",
    [None, "b A 10.0.0.9\nx A bad", "b A (", "$INCLUDE gone", "x.other. A 10.0.0.9", "$GENERATE 0-60000 x$ TXT x"],
)
def test_invalid_file_keeps_its_last_valid_content_while_the_others_change(tmp_path, broken):
    files = Files(tmp_path, hosts="10.0.0.1 a", one="b A 10.0.0.1", two="c A 10.0.0.1")
    assert files.change(one="b A 10.0.0.2") == ({"a": 1, "b": 2, "c": 1}, [])
    assert files.change(one=broken, hosts="10.0.0.3 a") == ({"a": 3, "b": 2, "c": 1}, ["one"])
    assert files.change(two="c A 10.0.0.4") == ({"a": 3, "b": 2, "c": 4}, ["one"])
    assert files.change(one="b A 10.0.0.5") == ({"a": 3, "b": 5, "c": 4}, [])


def test_zone_file_keeps_its_zone_and_its_included_files(tmp_path):
    (tmp_path / "part").write_text("a A 10.0.0.1")
    files = Files(tmp_path, one=f"{LAB}$INCLUDE part", two="b.lab.example. A 10.0.0.1")
    assert files.change(part="a A bad", two="b.lab.example. A 10.0.0.2") == ({"a": 1, "b": 2}, ["one"])


@pytest.mark.parametrize("conflict", [f"{LAB}b CNAME x", f"{LAB}c CNAME x", TEST, ""])
def test_change_that_breaks_an_unchanged_file_waits_for_it(tmp_path, conflict):
    needs_lab = "b.lab.example. A 10.0.0.1"
    files = Files(tmp_path, hosts="10.0.0.1 c.lab.example", one=LAB, two=needs_lab, three="d A 10.0.0.1")
    assert files.change(one=conflict, three="d A 10.0.0.2") == ({"b": 1, "c": 1, "d": 2}, ["one"])
    assert f"one: conflicts with {tmp_path}/" in files.reread().kept[0][1]
    assert files.change(hosts="", two="") == ({"d": 2}, [])


@pytest.mark.parametrize("broken", ["x A bad", "d CNAME x"])
def test_changes_that_are_valid_only_together_are_applied_beside_an_invalid_one(tmp_path, broken):
    files = Files(tmp_path, one=f"{LAB}a A 10.0.0.1", two=f"{TEST}b A 10.0.0.1", three="", four="d A 10.0.0.1")
    result = files.change(one=f"{TEST}b A 10.0.0.2", two=f"{LAB}a A 10.0.0.2", three=broken)
    assert result == ({"a": 2, "b": 2, "d": 1}, ["three"])


def test_one_of_two_conflicting_changes_is_applied(tmp_path):
    files = Files(tmp_path, one="", two="")
    assert files.change(one="a A 10.0.0.1", two="a CNAME x") == ({"a": 1}, ["two"])


def test_file_that_takes_all_files_past_a_limit_is_the_one_that_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "DNS_STATIC_RECORDS_MAX", 6)
    monkeypatch.setattr(limits, "DNS_ZONE_INCLUDES_MAX", 2)
    files = Files(tmp_path, hosts="10.0.0.1 a", hosts2="10.0.0.1 b", one="", two="c A 10.0.0.1")
    assert files.change(one="$GENERATE 1-3 x$ TXT x", two="c A 10.0.0.2") == ({"a": 1, "b": 1, "c": 2}, ["one"])
    assert files.change(one="$GENERATE 1-2 x$ TXT x")[1] == [], "a shared address has one PTR record"
    assert files.change(part="", two="$INCLUDE part")[1] == []
    assert files.change(one="$INCLUDE part\n$INCLUDE part")[1] == ["one"]
