"""Decide which metadata TXT records may show. DNS has no credentials, and any key can hold a secret. No I/O."""

from collections.abc import Sequence


def public_meta(meta: Sequence[tuple[str, str]], setting: str) -> Sequence[tuple[str, str]]:
    """Return the pairs of an instance or a node that the value of ``dns.txt_meta`` publishes."""
    if setting == "all":
        return meta
    if setting in ("none", "filtered"):
        return ()
    keys = setting.split(",")
    return [(key, value) for key, value in meta if key in keys]
