"""Notice in a thread that a worker's files have changed, so that a disk that hangs delays no query."""

import contextlib
from typing import Final

from discovery.base.config.upstreams import resolv_conf
from discovery.base.system import file_changes
from discovery.base.system.disk_thread import DiskThread
from discovery.dns.zone.settings import DnsSettings

RELOADS_PER_CHANGE: Final = 3  # a certificate is read only once its files have stayed the same


class WatchedFiles:
    """The resolv.conf files, the TSIG keys and, ``with_certificate``, the files for TLS."""

    def __init__(self, settings: DnsSettings, *, with_certificate: bool) -> None:
        self._paths = [*filter(None, map(resolv_conf, settings.forward)), *settings.tsig_keys.values()]
        if with_certificate:
            self._paths += [settings.tls_cert, settings.tls_key]
        self._disk = DiskThread("files")
        self._latest: file_changes.Versions = {}
        self._seen: file_changes.Versions = {}
        self._reloads_left = 0

    def have_changed(self) -> bool:
        """Return whether to reload the files. They are then in the kernel's cache, because they were just written."""
        if not self._paths:
            return False
        with contextlib.suppress(TimeoutError):  # the next call has the result
            self._disk.run(self._look, wait_s=0)
        if (latest := self._latest) != self._seen:
            self._seen = latest
            self._reloads_left = RELOADS_PER_CHANGE
        if not self._reloads_left:
            return False
        self._reloads_left -= 1
        return True

    def _look(self) -> None:
        self._latest = file_changes.versions(self._paths)
