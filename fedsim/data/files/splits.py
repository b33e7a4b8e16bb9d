"""The usual names of the training, validation and test part of a data set."""

SPLITS = {
    "train": "train", "training": "train", "test": "test", "testing": "test",
    "val": "val", "valid": "val", "validation": "val",
}  # fmt: skip
"""The part that a folder or an array contains, by its name in lower case."""

UNUSED_VALIDATION = (
    "there is a test set, and problem.validation holds out training examples; move them to the training set"
)
"""Why a part ``val`` is left out. It is the test set if there is no other."""
