"""Regular expressions from clients: Go's syntax, no backtracking, and a clear error without the library."""

import subprocess
import sys

import pytest

from discovery.base.syntax.regexp import Regexp, RegexpError


def test_pattern_is_unanchored_and_returns_groups() -> None:
    pattern = Regexp(r"(?i)(\pL+)(-\d)?\.(.)")
    assert pattern.groups("1 Größe.é") == ("Größe.é", "Größe", "", "é")
    assert (pattern.groups("1"), pattern.matches("1"), pattern.matches("\ud800a.b")) == ((), False, True)


def test_nested_repetition_terminates() -> None:
    assert not Regexp("(a+)+$").matches("a" * 10_000 + "b")


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [("(", "missing"), (r"(a)\1", "invalid escape"), (r"\pL{900}", "too large"), ("a" * 2000, "longer than")],
)
def test_unusable_pattern_is_rejected_without_logging(
    pattern: str, reason: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(RegexpError, match=reason):
        Regexp(pattern)
    assert capfd.readouterr().err == ""


def test_dns_worker_starts_without_loading_library() -> None:
    code = "import sys, discovery.dns.worker; sys.exit('re2' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_daemon_imports_without_library() -> None:
    code = (
        "import sys; sys.modules['re2'] = None; import discovery.api.app, discovery.dns.lookup.resolver;"
        "from discovery.base.syntax.regexp import Regexp; Regexp('a')"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "RegexpError: regular expressions need the package google-re2" in result.stderr
