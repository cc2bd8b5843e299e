"""Hosts files, zone files and extra zones: what they mean, and the error for each mistake."""

import os
import random
import subprocess
from pathlib import Path
from typing import Any
from unittest import mock

import dns.rdata
import dns.rdataclass
import dns.zone
import pytest

from discovery.base import limits
from discovery.base.config import loader, record_files, static_names
from discovery.base.errors import ConfigError
from discovery.base.naming import static_records
from discovery.base.naming.static_records import StaticRecords
from discovery.base.system.user_files import InvalidFile
from discovery.dns.protocol import presentation
from discovery.dns.zone.origin import key_of
from harness.cluster.requirements import require_tool
from harness.fakes.static_names import load_static

HEAD = "$ORIGIN corp.example.\n@ 60 IN SOA ns admin 1 2 3 4 5\n"
ZONE_FILE = r"""
; Forms that BIND, NSD and exports of DNS providers use
$ORIGIN Corp.Example.
$ttl 1h30m
@	IN	SOA	ns1 john\.doe.corp.example.(2024010101; serial
		1d 2H   ; refresh, retry

		4w 300)
	NS	ns1
	IN 2h MX 10 mail
	7200 in mx 20 @
	CAA	0 issue "ca.example; account=\"7\""
ns1	a	10.0.0.53
ns1	AAAA	2001:DB8::0:53
mapped	AAAA	::ffff:10.0.0.1
www	300	CNAME	@
1	A	10.0.0.1
in	A	10.0.0.2
a	A	10.0.0.3
a	A	10.0.0.3
txt	TXT	"v=spf1 ; not a comment" "(" unquoted "" "\"\\\065\255" "Zürich"
	TXT	( "one"
	"two" )
_ldap._tcp	SRV	0 5 389 ns1
_none._tcp	SRV	0 0 0 .
*.apps	A	10.0.1.1
web	HTTPS	1 ns1 port=8443 alpn="h2,h3" ipv6hint=2001:db8::1 ipv4hint=10.0.0.1,10.0.0.2 ech=AAT/AAAA
_dns	SVCB	1 . mandatory=port,alpn alpn=dot no-default-alpn port=853 key65000="a b"
sip	NAPTR	100 10 "u" "E2U+sip" "!^.*$!sip:\\1@example!" .
ssh	SSHFP	4 2 ( 0123456789abcdef0123456789abcdef
		0123456789ABCDEF0123456789abcdef )
_443._tcp	TLSA	3 1 1 0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
old	HINFO	"PDP 11" UNIX
old	SPF	"v=spf1 -all"
_kerberos	URI	10 1 "krb5srv:m:tcp:kdc.corp.example."
_doh	SVCB	1 ns1 alpn=h2 dohpath=/dns-query{?dns}
My\032Printer\.2._ipp._tcp	SRV	0 0 631 a\.b\\c
_ipp._tcp	PTR	My\ Printer\.2._ipp._tcp
a+b=c\@	MX	1 \255
place	LOC	52 22 23.5 N 4 53 W -2.25m 20m 100
place	RP	john\.doe txt
place	AFSDB	1 ns1
place	DHCID	( AAIBY2/AuCccgoJbsaxcQc9TUapptP69l OjxfNuVAA2kjEA= )
private	TYPE65280	\# 3 ab cdef
$ORIGIN lab
printer	A	10.0.2.1
@	TYPE1	10.0.2.2"""


def rows(static: StaticRecords) -> set[tuple[str, int, int, bytes]]:
    return {
        (owner, rtype, records.ttl, data[2:])
        for owner, sets in static.names.items()
        for rtype, records in sets.items()
        for data in records.data
    }


def shown(static: StaticRecords) -> list[str]:
    return sorted(
        f"{owner} {presentation.rtype(rtype)} {presentation.rdata(rtype, data)}"
        for owner, rtype, _, data in rows(static)
    )


@pytest.mark.parametrize("text", [ZONE_FILE, "\ufeff" + ZONE_FILE.replace("\n", " \r\n")], ids=["plain", "windows"])
def test_zone_file_means_the_same_as_in_dnspython(text: str) -> None:
    plain = ZONE_FILE.replace("$ORIGIN lab", "$ORIGIN lab.corp.example.").replace("Corp.Example", "corp.example")
    expected = {
        (key_of(owner.canonicalize().labels[:-1]), int(data.rdtype), ttl, data.to_wire())
        for owner, ttl, data in dns.zone.from_text(plain, "corp.example.", relativize=False).iterate_rdatas()
    }
    assert len(expected) == 36
    assert rows(load_static(text)) == expected


def test_presentation_of_static_records_parses_to_the_same_bytes() -> None:
    for _, rtype, _, data in rows(load_static(ZONE_FILE)):
        assert dns.rdata.from_text(dns.rdataclass.IN, rtype, presentation.rdata(rtype, data)).to_wire() == data


def test_ttl_without_directive_is_the_previous_one_or_the_default() -> None:
    static = load_static("$ORIGIN cluster.local.\na A 10.0.0.1\nb 60 A 10.0.0.2\nc A 10.0.0.3\nc 30 A 10.0.0.4\n")
    assert {owner[0]: ttl for owner, _, ttl, _ in rows(static)} == {"a": 5, "b": 60, "c": 30}


def load_tree(folder: Path, files: dict[str, str], apex: str = "corp.example", **flags: Any) -> static_names.Loaded:
    """Write the files, and load the first as a zone file."""
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return static_names.load(loader.load(None, {}, {"dns_zone_file": f"{apex}={folder / next(iter(files))}", **flags}))


APEX = "@ SOA ns.example. admin@example. 1 2 3 4 300\n NS ns.example.\n"
BIND_CASES = {
    "minimum as TTL": {"db": f"{APEX}a 60 A 10.0.0.1\nb A 10.0.0.2\n"},
    "previous TTL": {"db": APEX.replace("SOA", "90 SOA") + "a A 10.0.0.1\nb 60 A 10.0.0.2\nc A 10.0.0.3\n"},
    "includes": {
        "db": f'$TTL 1h\n{APEX}a A 10.0.0.1\n$INCLUDE "d/a b" lab ; x\n TXT parent\n$include part\n$INCLUDE part x\n'
        "after A 10.0.0.2\n",
        "d/a b": " MX 1 @\n@ A 10.0.1.1\n$ORIGIN deep\n$INCLUDE part\n$TTL 77\nb A 10.0.1.2",
        "part": "p A 10.0.2.1\n",
    },
    "SOA in an include": {"zones/db": "$INCLUDE zones/soa\na A 10.0.0.1\n", "zones/soa": APEX},
    "generate": {
        "db": f"$TTL 1h\n{APEX}a A 10.0.0.1\n$GENERATE 1-9/4 h$ A 10.0.0.$\n TXT owner\n"
        '$GENERATE 10-11 m${-9,3} 60 IN MX "$ h${0,2,x}"\n'
        "$GENERATE 171-171 ${0,7,n}.${0,0,N}.${0,4,n}${1,4,o} CNAME @\n"
        '$GENERATE 0-0 d\\$$$$ TXT "\\"a $\\" b"\n'
    },
    "names": {
        "db": f'{APEX}"My Printer._ipp._tcp" TXT ( a ( b ) )\nBüro._ipp._tcp CLASS1 TXT c\n\\065\\.b A 10.0.0.1\n'
        "_ipp._tcp PTR Büro._ipp._tcp\nout.other. A 10.0.0.1\n"
    },
    "classless": {"db": f"{APEX}$GENERATE 1-3 $ PTR h$.example.\n* PTR unknown.example.\n@ A 255.255.255.128\n"},
}


@pytest.mark.system
@pytest.mark.parametrize("case", BIND_CASES)
def test_zone_file_means_the_same_as_in_bind(case: str, tmp_path: Path) -> None:
    files, zone = BIND_CASES[case], "0/25.2.0.192.in-addr.arpa" if case == "classless" else "corp.example"
    loaded = load_tree(tmp_path, files, zone)
    command = [require_tool("named-checkzone", "bind9-utils"), "-q", "-D", "-i", "none", zone, next(iter(files))]
    dump = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert rows(static_records.decode(loaded.snapshot)) == {
        (key_of(owner.canonicalize().labels[:-1]), int(data.rdtype), ttl, data.to_wire())
        for owner, ttl, data in dns.zone.from_text(dump, zone, relativize=False).iterate_rdatas()
    }


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("minimum as TTL", "a 60 10.0.0.1, b 300 10.0.0.2"),
        ("previous TTL", "a 90 10.0.0.1, b 60 10.0.0.2, c 60 10.0.0.3"),
        ("SOA in an include", "a 300 10.0.0.1"),
        (
            "includes",
            'a 3600 1 lab., a 3600 10.0.0.1, a 77 "parent", after 77 10.0.0.2, b.deep.lab 77 10.0.1.2, '
            "lab 3600 10.0.1.1, p 77 10.0.2.1, p.deep.lab 3600 10.0.2.1, p.x 77 10.0.2.1",
        ),
        (
            "generate",
            r'a 3600 "owner", a 3600 10.0.0.1, b.a.0.0.b.a.b.a.0254 3600 corp.example., d\036\0360 3600 "a 0" "b", '
            "h1 3600 10.0.0.1, h5 3600 10.0.0.5, h9 3600 10.0.0.9, m001 60 10 h0a., m002 60 11 h0b.",
        ),
    ],
)
def test_directives_and_default_ttls(case: str, expected: str, tmp_path: Path) -> None:
    records = rows(static_records.decode(load_tree(tmp_path, BIND_CASES[case]).snapshot))
    texts = [
        f"{name} {ttl} {presentation.rdata(rtype, data)}"
        for name, rtype, ttl, data in records
        if name != "corp.example"
    ]
    assert ", ".join(sorted(text.replace(".corp.example", "") for text in texts)) == expected


def test_include_is_also_found_beside_the_including_file(tmp_path: Path) -> None:
    loaded = load_tree(tmp_path, {"db": f"{APEX}$INCLUDE d/one", "d/one": "$INCLUDE two", "d/two": "a A 10.0.0.1"})
    assert "a.corp.example" in static_records.decode(loaded.snapshot).names
    assert set(loaded.versions) == {bytes(tmp_path / name) for name in ("db", "d/one", "two", "d/two")}


def test_error_in_an_included_file_names_both_files(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--dns-zone-file.* in \S+/part:2: invalid address.*/db"):
        load_tree(tmp_path, {"db": f"{APEX}$INCLUDE part", "part": "\na A 10.0.0"})


@pytest.mark.parametrize(
    "flags",
    [
        {"dns_forward": "sub.corp.example=127.0.0.1:1"},
        {"dns_consul_zone": "sub.corp.example"},
        {"zone": "sub.corp.example"},
    ],
    ids=str,
)
def test_delegation_is_left_to_the_zone_that_answers_for_it(flags: dict[str, str], tmp_path: Path) -> None:
    text = f"{APEX}sub NS ns.sub\n DS 1 13 2 abcd\nns.sub A 10.0.0.1\nhidden.sub TXT x\n"
    loaded = load_tree(tmp_path, {"db": text}, **flags)
    assert set(static_records.decode(loaded.snapshot).names) == {"corp.example"}
    assert [warning.split("/db:")[1] for warning in loaded.warnings] == [
        "4: skipping the DS record of sub.corp.example: this server does not sign zones",
        "6: skipping hidden.sub.corp.example: an NS record delegates it to another zone",
    ]


def test_zone_file_of_a_child_overrides_the_glue_of_its_parent() -> None:
    child = "$ORIGIN sub.corp.example.\n@ SOA ns admin 1 2 3 4 5\n NS ns\nns A 10.0.0.2\n"
    records = shown(load_static(f"{HEAD}sub NS old.sub\nns.sub A 10.0.0.1\n", child))
    assert [record for record in records if " SOA " not in record] == [
        "ns.sub.corp.example A 10.0.0.2",
        "sub.corp.example NS ns.sub.corp.example.",
    ]


def test_output_of_a_transfer_loads_with_its_repeated_soa() -> None:
    soa = "corp.example. 60 IN SOA ns.corp.example. admin.corp.example. 1 2 3 4 5\n"
    assert load_static(f"; <<>> DiG\n{soa}a.corp.example. 60 IN A 10.0.0.1\n{soa}").zones == ("corp.example",)


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ("a A 10.0.0", "needs an IPv4 address"),
        ("a A 10.0.0.256", "needs an IPv4 address"),
        ("a AAAA 10.0.0.1", "needs an IPv6 address"),
        ("a A 10.0.0.1 10.0.0.2", "unexpected '10.0.0.2' after the A record"),
        ("a A 10.0.0.1 # web", "a comment starts with ;"),
        ("# web", "starts with ;"),
        ("a MX mail", "invalid preference 'mail'"),
        ("a SRV 0 0 65536 b", "invalid port '65536'"),
        ("a SRV 0 0 80", "lacks its target"),
        ("a IN", "has no type"),
        ("a 10.0.0.1", "invalid time"),
        ("a ADDRESS 10.0.0.1", "unknown type 'ADDRESS'"),
        ("a CH TXT x", "class IN"),
        ("a 2147483648 A 10.0.0.1", "invalid time"),
        ('a TXT "open', "quote is not closed"),
        ("a TXT ( x\nb A 10.0.0.1", "never closed"),
        ("a TXT x )", "unexpected )"),
        ("a TXT \\25x", "three decimal digits"),
        (f"a TXT {'x' * 256}", "split it"),
        ("a TXT " + f"{'x' * 255} " * 65, "the limit is 16384"),
        ("a HTTPS 1 . port=70000", "invalid parameter"),
        ("a HTTPS 1 . port=1 port=2", "same parameter twice"),
        ("a HTTPS 1 . ipv4hint=10.0.0", "invalid parameter"),
        ("a HTTPS 1 . key3=abc", "invalid parameter"),
        ("a HTTPS 1 . alpn=h2,,h3", "invalid parameter"),
        ("a HTTPS 1 . ech=!!!!", "invalid parameter"),
        ("a HTTPS 1 . mandatory=port", "mandatory must list only"),
        ("a HTTPS 1 . mandatory=mandatory", "mandatory must list only"),
        ("a HTTPS 1 . no-default-alpn", "needs alpn"),
        ("a IN IN IN A 10.0.0.1", "unknown type 'IN'"),
        ("a TYPE14 \\# 2 c00c", "not supported"),
        ("a CERT 1 1 1 AAAA", "generic form, TYPE37"),
        ("a A \\# 1 00", "usual form"),
        ("a TYPE65280 \\# 2 00", "its length says 2"),
        ("a DNAME b", "not supported"),
        ("a..b A 10.0.0.1", "invalid name"),
        ("a\x1b[2J A 10.0.0.1", "invalid name 'a\\x1b[2J'"),
        ("zürich A 10.0.0.1", "xn--"),
        ("a\\1 A 10.0.0.1", "three decimal digits"),
        ("$INCLUDE other", "other' cannot be read"),
        ("$INCLUDE file1", "includes itself"),
        ("$INCLUDE .", "must be a regular file"),
        ("$INCLUDE", "$INCLUDE FILE [ORIGIN]"),
        ("$INCLUDE a\x01b", "printable"),
        ("$GENERATE 9-1 a$ A 10.0.0.$", "START-STOP"),
        ("$GENERATE 1-9/0 a$ A 10.0.0.$", "START-STOP"),
        ("$GENERATE 1-9 a${0,3,z} A 10.0.0.$", "OFFSET,WIDTH,BASE"),
        ("$GENERATE 255-256 a$ A 10.0.0.$", "'10.0.0.256'"),
        ("$INCLUD other", "unknown directive"),
        ("a RRSIG A 13 3 60 1 1 1 @ AAAA", "not supported"),
        ("a LOC 91 N 4 E 0m", "invalid position"),
        ("a DHCID !", "Base64"),
        ("$TTL", "exactly one value"),
        ("sub NS ns.other.", "--dns-forward sub.corp.example=ADDRESS"),
        ("@ CNAME b", "both a CNAME and another record"),
        ("@ SOA ns admin 2 2 3 4 5", "second SOA"),
        ("a.ad A 10.0.0.1", "which this server forwards"),
    ],
)
def test_zone_file_error_names_the_line_and_the_remedy(entry: str, message: str) -> None:
    with pytest.raises(InvalidFile) as caught:
        load_static(f"{HEAD}{entry}\n", forward=["ad.corp.example=127.0.0.1:1"])
    assert caught.value.line == 3
    assert message in caught.value.rule


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a A 10.0.0.1", "ZONE=FILE"),
        (" A 10.0.0.1", "has no name"),
        ("a.other. A 10.0.0.1", "--dns-extra-zone"),
        ("web.default.svc.cluster.local. A 10.0.0.1", "svc.cluster.local"),
        ("*.cluster.local. A 10.0.0.1", "search list"),
        ("cluster.local. TXT x", "apex of the main zone"),
        ("web.service.consul. A 10.0.0.1", "Consul zone"),
        ("cluster.local. SOA a. b. 1 2 3 4 5", "main zone"),
        (". SOA a. b. 1 2 3 4 5", "root"),
    ],
)
def test_zone_file_cannot_have_names_that_are_not_free(text: str, message: str) -> None:
    with pytest.raises(InvalidFile, match=":1: ") as caught:
        load_static(text)
    assert message in caught.value.rule


def test_files_must_not_contradict_each_other() -> None:
    with pytest.raises(InvalidFile, match=r"file2:2: .*file1 also has an SOA"):
        load_static(HEAD, HEAD)
    with pytest.raises(InvalidFile, match=r"file0:1: a\.corp\.example cannot have both"):
        load_static(f"{HEAD}a CNAME b", hosts="10.0.0.1 a.corp.example")
    assert "a.corp.example" in load_static("a.corp.example. A 10.0.0.1", HEAD).names, "the order does not matter"


def test_damaged_zone_file_is_loaded_or_rejected_with_a_line() -> None:
    rng, rejected = random.Random(1), 0
    lines = [line for line in ZONE_FILE.split("\n")[7:] if line]
    for _ in range(400):
        line = list(rng.choice(lines))
        for _ in range(rng.randint(1, 2)):
            line[rng.randrange(len(line))] = rng.choice(
                ['"', "\\", " ", "", "=", ",", ".", "é", "9" * 30, "x" * 300, "-"]
            )
        try:
            shown(load_static(f"{HEAD}{''.join(line)}"))
        except InvalidFile as error:
            rejected += 1
            assert error.line == 3  # noqa: PT017
    assert 100 < rejected < 400


def test_hosts_file_gives_addresses_and_one_ptr_per_address(tmp_path: Path) -> None:
    file = tmp_path / "hosts"
    file.write_bytes(
        b"# caf\xe9\n10.0.0.5\tNAS.lan. nas # storage\n\n10.0.0.5 backup\n0.0.0.0 ads.example\n"
        b"10.0.0.6 *.apps.cluster.local\n"
        b"fe80::1%lo0 localhost\n10.1.2.3 web-0.web.default.svc.cluster.local web-0\n10.0.0.7 *.example\n"
    )
    loaded = static_names.load(loader.load(None, {}, {"dns_hosts_file": str(file)}))
    assert shown(static_records.decode(loaded.snapshot)) == [
        "*.apps.cluster.local A 10.0.0.6",
        "3.2.1.10.in-addr.arpa PTR web-0.",
        "5.0.0.10.in-addr.arpa PTR nas.lan.",
        "ads.example A 0.0.0.0",
        "backup A 10.0.0.5",
        "nas A 10.0.0.5",
        "nas.lan A 10.0.0.5",
        "web-0 A 10.1.2.3",
    ]
    assert [warning.split(": ")[0] for warning in loaded.warnings] == [f"{file}:{line}" for line in (7, 8, 9)]


@pytest.mark.parametrize("name", ["0.0.0.0", "fd00::1", "a,b", "a..b", "@", ".", "zürich", "\x1b[2J"])
def test_hosts_file_name_that_is_not_a_dns_name_is_skipped(name: str, tmp_path: Path) -> None:
    """The C library accepts such lines, so they must not keep the server from starting."""
    file = tmp_path / "hosts"
    file.write_text(f"127.0.1.1\t\n0.0.0.0 {name} a\n")
    loaded = static_names.load(loader.load(None, {}, {"dns_hosts_file": str(file)}))
    assert shown(static_records.decode(loaded.snapshot)) == ["a A 0.0.0.0"]
    assert [warning.split(": ")[0] for warning in loaded.warnings] == [f"{file}:1", f"{file}:2"]
    assert all(map(str.isprintable, loaded.warnings))


@pytest.mark.parametrize("line", ["-----------", "nas 10.0.0.5", "10.0.0 nas", "010.0.0.5 nas", "nas IN A 10.0.0.5"])
def test_hosts_line_without_an_address_is_skipped(line: str, tmp_path: Path) -> None:
    file = tmp_path / "hosts"
    file.write_text(f"\n\n # comment\n{line}\n0.0.0.0 a\n")
    loaded = static_names.load(loader.load(None, {}, {"dns_hosts_file": str(file)}))
    assert shown(static_records.decode(loaded.snapshot)) == ["a A 0.0.0.0"]
    assert loaded.warnings == (f"{file}:4: skipping the line: {line.split()[0]!r} is not an IP address",)


def test_mapped_address_in_a_hosts_file_is_an_ipv4_address_too() -> None:
    assert {"a A 10.0.0.1", "1.0.0.10.in-addr.arpa PTR a."} < set(shown(load_static(hosts="::ffff:10.0.0.1 a")))


def test_number_of_records_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "DNS_STATIC_RECORDS_MAX", 3)
    with pytest.raises(InvalidFile, match="file0:2: all files together may have 3 records"):
        load_static(hosts="10.0.0.1 a\n10.0.0.2 b\n")


@pytest.mark.parametrize(
    ("leaf", "message"),
    [("", "may use \\$INCLUDE 1000 times"), (";" * 100_000, "4194304 bytes with all that it includes")],
    ids=["count", "size"],
)
def test_includes_cannot_multiply_past_the_limits(leaf: str, message: str, tmp_path: Path) -> None:
    files = {f"f{level}": f"$INCLUDE f{level + 1}\n" * 10 for level in range(10)}
    with pytest.raises(ConfigError, match=message):
        load_tree(tmp_path, files | {"f10": leaf})


def test_depth_of_includes_is_limited(tmp_path: Path) -> None:
    files = {f"f{level}": f"$INCLUDE f{level + 1}" for level in range(16)}
    assert load_tree(tmp_path, files | {"f16": APEX}).warnings == ()
    with pytest.raises(ConfigError, match=r"f16:1: \$INCLUDE may be nested 16 deep"):
        load_tree(tmp_path, files | {"f16": "$INCLUDE f17", "f17": APEX})


def error_for(**flags: Any) -> str:
    with pytest.raises(ConfigError) as caught:
        loader.load(None, {}, flags)
    return caught.value.detail


def test_configuration_reports_every_invalid_file(tmp_path: Path) -> None:
    zone, pipe = tmp_path / "db.corp", tmp_path / "pipe"
    zone.write_text("@ SOA ns admin 1 2 3 4 5\nwww A 10.0.0\n")
    os.mkfifo(pipe)
    flags = {"dns_zone_file": f"corp.example={zone}", "dns_hosts_file": [str(pipe), str(tmp_path / "missing")]}
    detail = "\n".join(error.detail for error in loader.load_with_errors(None, {}, flags)[1].errors)
    for part in (str(zone), "(line 2)", "needs an IPv4 address", "must be a regular file", "cannot be read"):
        assert part in detail


def test_each_file_is_parsed_once_however_many_are_invalid(tmp_path: Path) -> None:
    """The supervisor does nothing else meanwhile, so repeated parsing could outlast the systemd watchdog."""
    files = [tmp_path / f"db.{number}" for number in range(5)]
    for file in files:
        file.write_text("a.other. A 10.0.0.1\n")
    with mock.patch.object(record_files, "parse_zone", wraps=record_files.parse_zone) as parse:
        assert "and 4 more" in error_for(dns_zone_file=list(map(str, files)))
    assert parse.call_count == len(files)


@pytest.mark.parametrize(
    ("zone", "message"),
    [
        ("cluster.local", "main zone"),
        ("apps.cluster.local", "main zone"),
        ("dc2.consul", "Consul zone"),
        ("10.in-addr.arpa", "--dns-reverse-zones"),
        ("Forwarded.Example.", "--dns-forward"),
        ("*.example", "DNS labels"),
    ],
)
def test_extra_zone_must_not_overlap(zone: str, message: str) -> None:
    assert message in error_for(dns_extra_zone=zone, dns_forward="forwarded.example=127.0.0.1:1")


def test_extra_zone_may_contain_other_zones() -> None:
    flags = {
        "dns_extra_zone": ["Example.", "a.example"],
        "zone": "k8s.example",
        "dns_forward": "ad.example=127.0.0.1:1",
    }
    assert loader.load(None, {}, flags).dns.extra_zones == ("example", "a.example")
