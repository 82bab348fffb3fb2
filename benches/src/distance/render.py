"""Reads scattered tiles of memory-mapped textures, as a renderer does."""

import mmap
import random
import zlib
from pathlib import Path

TILE = 64 << 10
TILES_PER_TEXTURE = 32


def map_texture(path: Path) -> mmap.mmap:
    with path.open("rb") as file:
        texture = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    return texture


def main() -> None:
    textures = [map_texture(path) for path in sorted(Path().glob("*.tex"))]
    choices = random.Random(1)
    checksum = 0
    for _ in range(TILES_PER_TEXTURE * len(textures)):
        texture = choices.choice(textures)
        offset = choices.randrange(len(texture) // TILE) * TILE
        checksum = zlib.crc32(texture[offset : offset + TILE], checksum)
    print(checksum)


main()
