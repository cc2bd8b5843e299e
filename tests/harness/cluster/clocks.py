"""Change the wall clock of a running process with an LD_PRELOAD shim that reads an offset from a file.

libfaketime also rewrites waits on condition variables, which Python's GIL uses. A program under load then stalls for
seconds, which a real clock change would not cause. This shim changes only the reported time.
"""

import mmap
import struct
import subprocess
from pathlib import Path
from typing import Final

SOURCE: Final = r"""
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile const long *ahead; /* seconds, mapped from the offset file */

__attribute__((constructor)) static void map_offset(void)
{
    int file = open(getenv("CLOCK_OFFSET_FILE"), O_RDONLY | O_CLOEXEC);
    void *mapping = mmap(0, sizeof(long), PROT_READ, MAP_SHARED, file, 0);
    if (file < 0 || mapping == MAP_FAILED)
        abort();
    ahead = mapping;
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    int failed = (int)syscall(SYS_clock_gettime, clock, now);
    if (!failed && ahead && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += *ahead;
    return failed;
}

int gettimeofday(struct timeval *now, void *zone)
{
    struct timespec exact;
    int failed = clock_gettime(CLOCK_REALTIME, &exact);
    (void)zone;
    now->tv_sec = exact.tv_sec;
    now->tv_usec = exact.tv_nsec / 1000;
    return failed;
}

time_t time(time_t *where)
{
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    if (where)
        *where = exact.tv_sec;
    return exact.tv_sec;
}
"""


def build(gcc: str, folder: Path) -> Path:
    """Compile the shim and return the path of the shared library."""
    source, library = folder / "clock.c", folder / "clock.so"
    source.write_text(SOURCE)
    subprocess.run([gcc, "-std=gnu23", "-O2", "-shared", "-fPIC", "-o", library, source], check=True)  # noqa: S603
    return library


class ClockOffset:
    """An adjustable offset between the wall clock of some processes and that of the host."""

    def __init__(self, file: Path, library: Path) -> None:
        file.write_bytes(bytes(8))
        with file.open("r+b") as opened:
            self._page = mmap.mmap(opened.fileno(), 8)
        self.prefix: tuple[str, ...] = ("env", f"LD_PRELOAD={library}", f"CLOCK_OFFSET_FILE={file}")
        """The command prefix that makes a process use this offset."""

    def set(self, seconds: int) -> None:
        """Set the clock ``seconds`` ahead of the host's, or behind it if negative."""
        self._page[:] = struct.pack("q", seconds)


class HostClocks(dict[str, ClockOffset]):
    """The wall clocks of hosts, by ID. Each is created at its first use, and is right until it is set."""

    def __init__(self, gcc: str, folder: Path) -> None:
        self._folder, self._library = folder, build(gcc, folder)

    def __missing__(self, id: str) -> ClockOffset:
        self[id] = ClockOffset(self._folder / f"{id}.offset", self._library)
        return self[id]
