"""Sources for public data sets that are part of other Python packages: images, tables, and movements of a smart watch.

Each class is a choice of the configuration group ``data``. The packages are installed with pip. ``load()`` reads their
files when a run is prepared, and never imports their code, because this could take seconds. The *natural client* of an
example is the writer, person, school or plane to which the example belongs.
"""

from fedsim.data.packaged.digits import Digits, Mnist5k, read_mnist5k
from fedsim.data.packaged.reading import package_path, read_bytes, read_csv, read_frame, unexpected_file
from fedsim.data.packaged.tables import Adult, BreastCancer, Flights, MovieLens, Schools, Shuttle, Temperatures
from fedsim.data.packaged.watch import Watch, read_recordings
from fedsim.data.packaged.writers import Style, Writers, draw_style

__all__ = [
    "Adult",
    "BreastCancer",
    "Digits",
    "Flights",
    "Mnist5k",
    "MovieLens",
    "Schools",
    "Shuttle",
    "Style",
    "Temperatures",
    "Watch",
    "Writers",
    "draw_style",
    "package_path",
    "read_bytes",
    "read_csv",
    "read_frame",
    "read_mnist5k",
    "read_recordings",
    "unexpected_file",
]
