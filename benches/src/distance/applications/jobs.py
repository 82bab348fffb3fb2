"""Runs the Python application NAME on the data that make_data.py put in DIRECTORY, and prints what it read.

Usage: jobs.py NAME DIRECTORY. Each job imports its own packages, so that its time includes no other job's imports.
"""

# mypy: disable-error-code="import-not-found"

import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


@contextmanager
def open_image(path: Path) -> Iterator[Any]:
    import OpenImageIO

    image = OpenImageIO.ImageInput.open(str(path))
    if image is None:
        raise OSError(f"cannot open {path}: {OpenImageIO.geterror()}")
    try:
        yield image
    finally:
        image.close()


def sample_textures(directory: Path) -> None:
    """Reads three small MIP levels of all textures, and 256 by 256 full-resolution texels of a quarter of them."""
    subimage, rgb = 0, (0, 3)
    columns, rows, depth = (512, 768), (1024, 1280), (0, 1)
    for udim in range(1001, 1025):
        with open_image(directory / f"albedo.{udim}.tx") as texture:
            for level in (5, 4, 3):
                print(udim, level, zlib.crc32(texture.read_image(subimage, level, *rgb, "uint8")))
            if udim % 4 == 0:
                print(udim, 0, zlib.crc32(texture.read_tiles(subimage, 0, *columns, *rows, *depth, *rgb, "uint8")))


def read_plates(directory: Path) -> None:
    """Reads the second fifth of the sequence, as one of five compositing tasks does."""
    for number in range(1025, 1049):
        with open_image(directory / f"frame.{number}.exr") as frame:
            print(number, zlib.crc32(frame.read_image("half")))


def read_headers(directory: Path) -> None:
    """Reads the resolution of every frame, and no pixels."""
    for number in range(1001, 1121):
        with open_image(directory / f"frame.{number}.exr") as frame:
            header = frame.spec()
            print(number, header.width, header.height)


def load_shot(directory: Path) -> None:
    """Composes a USD stage and reads the points of its meshes."""
    from pxr import Usd

    shot = Usd.Stage.Open(str(directory / "shot.usda"))
    # USD only warns of a layer that it cannot read.
    if shot.GetCompositionErrors():
        raise OSError(f"cannot compose the shot in {directory}")
    for prim in shot.Traverse():
        print(prim.GetPath())
        if points := prim.GetAttribute("points"):
            print(zlib.crc32(points.Get()))


def read_time_series(directory: Path) -> None:
    """Reads one grid point of one variable at every time step, so it needs four bytes of each chunk that it reads."""
    import netCDF4

    latitude, longitude = 90, 180
    with netCDF4.Dataset(directory / "forecast.nc") as forecast:
        print(*forecast["variable5"][:, latitude, longitude].tolist(), sep="\n")


def load_shard(directory: Path) -> None:
    """Reads the fourth eighth of each layer through a memory map, as a GPU's process does under tensor parallelism."""
    import safetensors

    rank, rows_per_rank = 3, 256
    rows = slice(rank * rows_per_rank, (rank + 1) * rows_per_rank)
    with safetensors.safe_open(directory / "model.safetensors", framework="numpy") as checkpoint:
        for layer in range(24):
            weights = checkpoint.get_slice(f"layers.{layer}.weight")
            print(layer, zlib.crc32(weights[rows]))


def load_images(directory: Path) -> None:
    """Lists a training set and decodes a tenth of it, in a shuffled order that is the same on every run."""
    import glob
    import random

    from PIL import Image

    training_set = sorted(glob.glob("*/*.jpg", root_dir=directory))
    for name in random.Random(1).sample(training_set, 200):
        with Image.open(directory / name) as image:
            print(name, zlib.crc32(image.tobytes()))


JOBS: dict[str, Callable[[Path], None]] = {
    "textures": sample_textures,
    "plates": read_plates,
    "headers": read_headers,
    "usd": load_shot,
    "netcdf": read_time_series,
    "weights": load_shard,
    "images": load_images,
}


def main() -> None:
    name, directory = sys.argv[1:]
    JOBS[name](Path(directory))


main()
