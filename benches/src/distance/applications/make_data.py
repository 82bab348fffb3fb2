"""Makes one directory of data for each application, in the working directory.

make-data.sh runs this with the third-party packages on PYTHONPATH. job.sh and jobs.py depend on the names and shapes.
"""

# mypy: disable-error-code="import-not-found"

import io
import shutil
import sqlite3
import subprocess
import sysconfig
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import netCDF4
import numpy
import OpenImageIO
import safetensors.numpy
from numpy.random import Generator
from numpy.typing import NDArray
from PIL import Image
from pxr import Usd, UsdGeom, Vt

SEED = 1

ASSET_LAYER = """\
#usda 1.0
(
    defaultPrim = "Asset"
)

def Xform "Asset" (
    payload = @./geometry/mesh.usdc@</Asset>
    references = @./shading/materials.usda@</Asset>
)
{
}
"""

MATERIAL_LAYER = """\
#usda 1.0

over "Asset"
{{
    def Material "Surface{asset}"
    {{
    }}
}}
"""

VERILOG_CELL = """\
`include "library{library}.vh"
module cell_{library}_{cell} (operand, result);
  input [`MSB_{library}:0] operand;
  output [`MSB_{library}:0] result;
  assign result = 5 * operand + {cell};
endmodule
"""


def write_text(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def write_lines(path: Path, lines: list[str]) -> None:
    write_text(path, "\n".join(lines) + "\n")


def run(*command: str | Path, stdin: bytes = b"") -> None:
    subprocess.run(command, input=stdin, check=True)


def random_bytes(random: Generator, *shape: int) -> NDArray[numpy.uint8]:
    return random.integers(256, size=shape, dtype=numpy.uint8)


def random_bases(random: Generator, rows: int, columns: int) -> NDArray[numpy.uint8]:
    alphabet = numpy.array(list(b"ACGT"), dtype=numpy.uint8)
    return alphabet[random_bytes(random, rows, columns) % len(alphabet)]


def make_textures(directory: Path, random: Generator) -> None:
    """Makes 24 uncompressed MIP maps in tiles, whose finest level has 2048 by 2048 texels."""
    settings = OpenImageIO.ImageSpec()
    settings.attribute("compression", "none")
    texels = OpenImageIO.ImageBuf(random_bytes(random, 2048, 2048, 3))
    first, *others = (directory / f"albedo.{udim}.tx" for udim in range(1001, 1025))
    if not OpenImageIO.ImageBufAlgo.make_texture(OpenImageIO.MakeTxTexture, texels, str(first), settings):
        raise OSError(f"cannot write {first}: {OpenImageIO.geterror()}")
    for path in others:
        shutil.copyfile(first, path)


def make_plates(directory: Path, random: Generator) -> None:
    """Makes a sequence of 120 uncompressed OpenEXR frames, each with 960 by 540 half-float pixels."""
    # Smaller bit patterns are the half floats from 0 to 1.
    bits_of_one = 0x3C00
    for number in range(1001, 1121):
        bits = random.integers(bits_of_one, size=(540, 960, 3), dtype=numpy.uint16)
        frame = OpenImageIO.ImageBuf(bits.view(numpy.float16))
        frame.specmod().attribute("compression", "none")
        path = directory / f"frame.{number}.exr"
        if not frame.write(str(path)):
            raise OSError(f"cannot write {path}: {frame.geterror()}")


def make_usd(directory: Path, random: Generator) -> None:
    """Makes 60 assets with three versions of three layers, and a shot that uses the last version of half of them."""
    assets = 60
    for asset in range(assets):
        latest = directory / f"assets/asset{asset}/v3"
        write_text(latest / "asset.usda", ASSET_LAYER)
        write_text(latest / "shading/materials.usda", MATERIAL_LAYER.format(asset=asset))
        points = random.random((4000 + 500 * asset, 3), dtype=numpy.float32)
        geometry = Usd.Stage.CreateNew(str(latest / "geometry/mesh.usdc"))
        mesh = UsdGeom.Mesh.Define(geometry, "/Asset/Shape")
        mesh.CreatePointsAttr(Vt.Vec3fArray.FromNumpy(points))
        geometry.Save()
        for version in ("v1", "v2"):
            shutil.copytree(latest, latest.with_name(version))
    shot = ["#usda 1.0"]
    for asset in random.permutation(assets)[: assets // 2]:
        shot += [f'def "Instance{asset}" (', f"    references = @./assets/asset{asset}/v3/asset.usda@", ")", "{", "}"]
    write_lines(directory / "shot.usda", shot)


def make_faidx(directory: Path, random: Generator) -> None:
    """Makes an indexed genome of 16 chromosomes with 24.6 million bases each, and a sorted list of 150 regions."""
    chromosomes, bases_per_line = 16, 60
    lines = random_bases(random, 410_000, bases_per_line + 1)
    lines[:, bases_per_line] = ord("\n")
    genome = directory / "genome.fa"
    with genome.open("wb") as file:
        for chromosome in range(chromosomes):
            file.write(f">chr{chromosome}\n".encode())
            file.write(numpy.roll(lines, chromosome, axis=0).tobytes())
    run("samtools", "faidx", genome)
    starts = [(random.integers(chromosomes), random.integers(1, 24_000_000)) for _ in range(150)]
    regions = [f"chr{chromosome}:{start}-{start + 200}" for chromosome, start in sorted(starts)]
    write_lines(directory / "regions.txt", regions)


def make_cohort(directory: Path, random: Generator) -> None:
    """Makes uncompressed, indexed BAM files for 24 samples, each with a read of 150 bases at every 50th position."""
    records = [["@HD", "VN:1.6", "SO:coordinate"], ["@SQ", "SN:chr1", "LN:3000000"]]
    for number, bases in enumerate(random_bases(random, 52_000, 150)):
        position, sequence = str(50 * number + 1), bases.tobytes().decode()
        records.append([f"r{number}", "0", "chr1", position, "60", "150M", "*", "0", "0", sequence, "*"])
    alignments = "".join("\t".join(record) + "\n" for record in records)
    first, *others = (directory / f"sample{sample}.bam" for sample in range(24))
    run("samtools", "view", "--uncompressed", "--no-PG", "--output", first, "-", stdin=alignments.encode())
    run("samtools", "index", first)
    for path in others:
        # samtools warns of an index that is older than its BAM file.
        for suffix in ("", ".bai"):
            shutil.copyfile(f"{first}{suffix}", f"{path}{suffix}")


def make_variants(directory: Path, random: Generator) -> None:
    """Makes an SQLite table with 240,000 rows of 1 kB, and a query for 80 of them by primary key."""
    count = 240_000
    with closing(sqlite3.connect(directory / "variants.db")) as database:
        database.execute("CREATE TABLE variants (number INTEGER PRIMARY KEY, annotation BLOB)")
        rows = ((number, random.bytes(1000)) for number in range(count))
        database.executemany("INSERT INTO variants VALUES (?, ?)", rows)
        database.commit()
    keys = ", ".join(str(key) for key in random.integers(count, size=80))
    write_text(directory / "lookup.sql", f"SELECT number, hex(annotation) FROM variants WHERE number IN ({keys});\n")


def make_verilog(directory: Path, random: Generator) -> None:
    """Makes 12 libraries, each with a header and 30 cells of 3 kB, and a design that chains 48 of the cells."""
    libraries, cells, stages = 12, 30, 48
    padding = ("/" * 79 + "\n") * 40
    for library in range(libraries):
        write_text(directory / f"include{library}/library{library}.vh", f"`define MSB_{library} 7\n")
        for cell in range(cells):
            source = VERILOG_CELL.format(library=library, cell=cell)
            write_text(directory / f"library{library}/cell_{library}_{cell}.v", source + padding)
    design = ["module chain;", f"  wire [7:0] link [0:{stages}];", "  assign link[0] = 1;"]
    for stage, choice in enumerate(random.permutation(libraries * cells)[:stages]):
        library, cell = divmod(choice, cells)
        design.append(f"  cell_{library}_{cell} stage{stage} (link[{stage}], link[{stage + 1}]);")
    design += [f"  initial #1 $display(link[{stages}]);", "endmodule"]
    write_lines(directory / "chain.v", design)


def make_netcdf(directory: Path, random: Generator) -> None:
    """Makes a global forecast with 16 variables and 96 time steps, in which each grid is one chunk."""
    grid = (181, 360)
    dimensions = {"time": None, "latitude": grid[0], "longitude": grid[1]}
    with netCDF4.Dataset(directory / "forecast.nc", "w") as forecast:
        for name, length in dimensions.items():
            forecast.createDimension(name, length)
        variables = [
            forecast.createVariable(f"variable{number}", numpy.float32, tuple(dimensions), chunksizes=(1, *grid))
            for number in range(16)
        ]
        for step in range(96):
            for variable in variables:
                variable[step] = random.random(grid, dtype=numpy.float32)
            # Flushing each step interleaves the variables' chunks, as in the output of a running model.
            forecast.sync()


def make_weights(directory: Path, random: Generator) -> None:
    """Makes a checkpoint with 24 layers of 2048 by 4096 16-bit weights."""
    weights = random_bytes(random, 2048, 2 * 4096).view(numpy.uint16)
    layers = {f"layers.{layer}.weight": weights + layer for layer in range(24)}
    safetensors.numpy.save_file(layers, directory / "model.safetensors")


def make_images(directory: Path, random: Generator) -> None:
    """Makes a training set with a directory for each of 20 classes, and 100 JPEG files in each."""
    for label in range(20):
        jpeg = io.BytesIO()
        Image.fromarray(random_bytes(random, 224, 224, 3)).save(jpeg, format="JPEG", quality=90)
        folder = directory / f"class{label:02}"
        folder.mkdir()
        for number in range(100):
            (folder / f"{number}.jpg").write_bytes(jpeg.getvalue())


def make_container(directory: Path, _random: Generator) -> None:
    """Makes a SquashFS image of the standard library, NumPy and USD, with uncompressed file data."""
    packages = Path(numpy.__file__).parents[1]
    contents = [Path(sysconfig.get_path("stdlib")), *(packages / name for name in ("numpy", "numpy.libs", "pxr"))]
    options = ["-noDataCompression", "-noFragmentCompression", "-no-duplicates", "-no-progress", "-quiet"]
    run("mksquashfs", *contents, directory / "image.squashfs", *options)


MAKERS: dict[str, Callable[[Path, Generator], None]] = {
    "textures": make_textures,
    "plates": make_plates,
    # The same frames in other files, so that neither job finds what the other has cached.
    "headers": make_plates,
    "usd": make_usd,
    "faidx": make_faidx,
    "cohort": make_cohort,
    "variants": make_variants,
    "verilog": make_verilog,
    "netcdf": make_netcdf,
    "weights": make_weights,
    "images": make_images,
    "container": make_container,
}


def main() -> None:
    for job, make in MAKERS.items():
        # Tree prefetch enters no directory with such a name, so one job cannot warm the cache for the next.
        directory = Path.cwd() / f"job={job}"
        directory.mkdir()
        make(directory, numpy.random.default_rng(SEED))


main()
