"""Sources that load data from files of the user: npz files, tables, folders of images, and the json files of LEAF.

Each class is a choice of the configuration group ``data``. Its constructor checks that the files exist, and ``load()``
reads the files when a run is prepared. LEAF is a benchmark of federated data sets, whose examples have natural clients.
"""

from fedsim.data.files.image_folder import ImageFolder, check_size, read_images
from fedsim.data.files.leaf import Femnist, Leaf, read_leaf
from fedsim.data.files.npz import NpzFile
from fedsim.data.files.reading import unreadable
from fedsim.data.files.table import TableFile, read_table

__all__ = [
    "Femnist",
    "ImageFolder",
    "Leaf",
    "NpzFile",
    "TableFile",
    "check_size",
    "read_images",
    "read_leaf",
    "read_table",
    "unreadable",
]
