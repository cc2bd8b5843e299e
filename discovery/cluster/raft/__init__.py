"""Raft consensus, built on PySyncObj with its own log, snapshots and transport, and driven by one asyncio task.

:class:`Raft` is the entry point. See ``docs/internals/raft.md`` for the design and for the numbered hazards.
"""

import sys
from types import ModuleType

# Lazy, so that the I/O-free modules can be used without asyncio or sockets.
lazy from discovery.cluster.raft.node import Raft, RaftConfig

__all__ = ["Raft", "RaftConfig"]

# PySyncObj imports the cryptography package, if it is installed, for encryption that we never use. That costs every
# node process 9 MB and 15 ms, so it gets this stub instead.
_encryptor_stub = ModuleType("pysyncobj.encryptor", "Stub: peers use TLS.")
_encryptor_stub.HAS_CRYPTO, _encryptor_stub.getEncryptor = False, None  # type: ignore[attr-defined]
sys.modules.setdefault("pysyncobj.encryptor", _encryptor_stub)

# PySyncObj also replaces socket.inet_ntop process-wide with a Windows version that raises on every call.
sys.modules.setdefault("pysyncobj.win_inet_pton", ModuleType("pysyncobj.win_inet_pton", "Stub: not needed on Linux."))
