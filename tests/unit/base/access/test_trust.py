"""A CA file follows the cluster's CAs and keeps what an operator added."""

import hashlib

import pytest

from discovery.base.access import trust
from discovery.base.access.trust import Bundle

OLD, NEW, OWN = (f"-----BEGIN CERTIFICATE-----\n{letter * 4}\n-----END CERTIFICATE-----\n" for letter in "ABC")


@pytest.mark.parametrize(
    ("text", "bundle", "previous", "merged"),
    [
        ("", Bundle(NEW), "", NEW),
        ("# note", Bundle(NEW), "", "# note\n" + NEW),
        (NEW + "# note", Bundle(NEW), NEW, NEW + "# note"),
        (OLD + OWN, Bundle(OLD + NEW), OLD, OLD + OWN + NEW),
        (OLD + OWN, Bundle(NEW), OLD, OWN + NEW),
        (OLD + OWN, Bundle(NEW, former=OLD), "", OWN + NEW),
    ],
    ids=["empty", "no final newline", "unchanged", "added", "previous", "former"],
)
def test_merge_changes_only_the_clusters_certificates(text, bundle, previous, merged):
    assert trust.merge(text, bundle, trust.fingerprints(previous)) == merged


def test_digest_depends_only_on_the_set_of_certificates():
    assert trust.fingerprints(OLD) == (hashlib.sha256(bytes(3)).hexdigest(),)
    assert trust.digest(OLD + NEW) == trust.digest(NEW + "# note\n" + OLD + NEW)
    assert trust.digest(OLD + NEW) != trust.digest(OLD)
    assert len(trust.digest(OLD)) == 32  # agents of other releases compare it
    assert trust.digest("# note") == ""


def test_bundle_has_the_trusted_and_the_former_certificates():
    assert trust.read_bundle({"trusted": NEW, "former": OLD}) == Bundle(NEW, OLD)


@pytest.mark.parametrize("document", [[], {"trusted": "text"}, {"trusted": NEW + "é"}, {"trusted": NEW, "former": "é"}])
def test_unusable_bundle_is_rejected(document):
    with pytest.raises(ValueError, match="CA"):
        trust.read_bundle(document)
