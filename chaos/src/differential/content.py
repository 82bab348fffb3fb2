"""The local files and trees that steps copy from, and a readable summary of any file's bytes.

A step names its input as `$D/NAME`, and the name determines the content, so filer and client create equal copies:

    TAG-SIZE            a file whose blocks consist of the letter TAG and their own number
    TAG-SIZE-MASK       the same, but an eighth of the file is a hole unless its bit is set in MASK
    tree-TAG-VARIANT    a small software release; those of one variant have equal names and sizes
"""

import os
import re
import threading
import zlib
from functools import lru_cache
from itertools import groupby, islice
from pathlib import Path

POOL = Path("/tmp/content")
BLOCK_BYTES = 4096
VARIANTS = 3
# A summary quotes data up to this size.
MAX_QUOTED_BYTES = 80
# Inputs have old times, which differ by tag, so that a copy that preserves them can be told from one that does not.
FIRST_MTIME = 1_500_000_000

_creation = threading.Lock()


def tree_files(variant: int) -> dict[str, int]:
    """Returns the paths and sizes of a release's files."""
    modules = {f"m{number}.py": 100 + 50 * variant for number in range(4)}
    library = (5000, 70_000, 1_100_000)[variant]
    return modules | {"lib/pkg/deep.py": 300 + variant, "lib/big.so": library, f"only-{variant}": 10}


def provide(command: str) -> None:
    """Creates the inputs that a command names, unless they exist."""
    with _creation:
        POOL.mkdir(exist_ok=True)
        for name in re.findall(r"\$D/([\w-]+)", command):
            if not (POOL / name).exists():
                _create(POOL / name)


def named(name: str) -> bytes:
    """Returns the bytes of `TAG-SIZE`."""
    tag, size = name.split("-")
    return _blocks(tag, int(size))


def summarize(data: bytes) -> str:
    """Returns the size, a checksum, and the first runs of blocks by their tag, with 0 for zeros."""
    runs = islice(groupby(data[::BLOCK_BYTES].replace(b"\0", b"0")), 8)
    blocks = " ".join(f"{ascii(chr(tag))[1:-1]}*{len(list(run))}" for tag, run in runs)
    quoted = f" {repr(data)[1:]}" if len(data) <= MAX_QUOTED_BYTES else ""
    return f"{len(data)} bytes [{blocks}] crc {zlib.crc32(data):08x}{quoted}"


def size_of(summary: str) -> int | None:
    """Returns the size in a summary, or None for any other text."""
    match = re.match(r"(\d+) bytes \[", summary)
    return int(match[1]) if match else None


def _create(path: Path) -> None:
    match path.name.split("-"):
        case ["tree", tag, variant]:
            for name, size in tree_files(int(variant)).items():
                (path / name).parent.mkdir(parents=True, exist_ok=True)
                _write(path / name, tag, size)
            (path / "link").symlink_to("m0.py")
        case [tag, size_text, *mask]:
            _write(path, tag, int(size_text), *map(int, mask))


@lru_cache(maxsize=64)
def _blocks(tag: str, size: int) -> bytes:
    blocks = (f"{tag}{number:06}\n".encode() * (BLOCK_BYTES // 8) for number in range(size // BLOCK_BYTES + 1))
    return b"".join(blocks)[:size]


def _write(path: Path, tag: str, size: int, mask: int = 0xFF) -> None:
    data = _blocks(tag, size)
    with path.open("wb") as file:
        for eighth in range(8):
            if mask >> eighth & 1:
                start, end = size * eighth // 8, size * (eighth + 1) // 8
                file.seek(start)
                file.write(data[start:end])
        file.truncate(size)
    os.utime(path, (FIRST_MTIME, FIRST_MTIME + ord(tag) * 1000))
