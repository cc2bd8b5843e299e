"""The maintainer that packaging/bundle.py gives the Debian package. tests/drills/test_packages.py tests the builds."""

import runpy

import pytest

from harness.dev.tree import ROOT


@pytest.fixture
def maintainer(monkeypatch):
    def given(name, address):
        monkeypatch.setenv("DEBFULLNAME", name)
        monkeypatch.setenv("DEBEMAIL", address)
        return runpy.run_path(str(ROOT / "packaging/bundle.py"))["maintainer"]()

    return given


@pytest.mark.parametrize(("name", "address"), [("Ops", "ops@example.com"), ("", "Ops <ops@example.com>")])
def test_builder_gives_the_maintainer(maintainer, name, address):
    assert maintainer(name, address) == "Ops <ops@example.com>"


def test_default_maintainer_is_nobody_and_gives_a_warning(maintainer, capsys):
    assert maintainer("", "") == "Unknown builder <unknown@builder.invalid>"
    assert "set DEBFULLNAME and DEBEMAIL" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "address", "variable"), [("Ops", "ops", "DEBEMAIL"), ("Ops\nTeam", "ops@example.com", "DEBFULLNAME")]
)
def test_invalid_maintainer_is_refused(maintainer, name, address, variable):
    with pytest.raises(SystemExit, match=variable):
        maintainer(name, address)
